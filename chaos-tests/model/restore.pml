/* A cluster is restored from a backup: one VM, two hosts, the old controllers and the new ones.

   The backup does not tell where the VM runs, nor which witnesses keep it running. So no wait proves that it has
   stopped. The witnesses are reduced to what the other models show: a valid lease may be extended at any time, and a
   leader that knows the host's terms declares it down only after its lease has expired.

   -DOLD_CONTROLLERS_LIVE: they may outlive the restore, for any length of time.
   -DUNKNOWN_HOST: the backup lacks host 1, or a copy of that machine has reported in its place. */

#include "checks.inc"

mtype = {
  MISSING_HOST_EXPIRES,   /* the recovery ends one lease after the restore, without the missing hosts */
  FROZEN_RUN_RESUMES,     /* a run that was reported frozen gets grants without a confirmation */
  UNREPORTED_IS_OFF,      /* a VM that no host has reported is off, and may start, without a confirmation */
  NEW_TERMS_IN_RECOVERY,  /* a keeper leaves its old witnesses before the recovery has ended */
  GRANTS_IN_RECOVERY      /* a run gets grants as soon as it is reported */
};
mtype = { RUN_THROUGH_RESTORE, START_AFTER_CONFIRMATION, OLD_FAILOVER_IN_RECOVERY };

#define LEASE 2
#define EPOCH_MAX 3
#define NOBODY 2

/* The hosts. */
byte epoch[2];            /* of its VMM; 0 if it has none */
byte left[2];             /* until that VMM's deadline */
byte oldGrant[2];         /* until the deadline of an old leader's grant that is on its way */
bool hasReported[2];      /* its agent obeys the new controllers, and never the old ones again */
bool isOff[2];

/* The old controllers. */
bool oldLive = true;
byte oldHost, oldEpoch = 1;

/* The new controllers. */
mtype = { NOT_RESTORED, RECOVERING, RECOVERED };
mtype cluster = NOT_RESTORED;
byte waited;              /* since the restore */
byte newHost = NOBODY, newEpoch;
bool wasRunning;          /* the adopted run, when it was reported */
bool isConfirmed;         /* by a person: every machine that has not reported is off */
bool isReportedOff;

bool hasFrozen;           /* for a goal: some run has lost its lease */

#define IS_SETTLED(h) (hasReported[h] || isOff[h])
#ifdef UNKNOWN_HOST
#define KNOWN_HOSTS_ARE_SETTLED IS_SETTLED(0)
#else
#define KNOWN_HOSTS_ARE_SETTLED (IS_SETTLED(0) && IS_SETTLED(1))
#endif
#define OBEYS_OLD(h) (oldLive && !hasReported[h] && !isOff[h])
/* The old witnesses no longer hear this host, and the old leader does not know of its new grants. */
#define HAS_LEFT_OLD(h) (hasReported[h] && (cluster == RECOVERED || WEAK(NEW_TERMS_IN_RECOVERY)))

active proctype time() {
  do
  :: d_step { hasFrozen = hasFrozen || left[0] == 1 || left[1] == 1;
       COUNT_DOWN(left[0]); COUNT_DOWN(left[1]); COUNT_DOWN(oldGrant[0]); COUNT_DOWN(oldGrant[1]);
       COUNT_UP(waited, (cluster == NOT_RESTORED -> 0 : LEASE)) }
  od
}

inline end_vmm(h) { epoch[h] = 0; left[h] = 0; oldGrant[h] = 0 }

inline machine(h) {
  do
  /* The keeper. */
  :: d_step { left[h] > 0 -> left[h] = LEASE }
  :: d_step { isOff[h] = true; end_vmm(h) }

  /* With the old controllers. */
  :: d_step { OBEYS_OLD(h) && oldHost == h && epoch[h] < oldEpoch -> end_vmm(h); epoch[h] = oldEpoch }
  :: d_step { OBEYS_OLD(h) && oldHost == h && epoch[h] == oldEpoch -> oldGrant[h] = LEASE }
  :: d_step { OBEYS_OLD(h) && oldHost != h -> end_vmm(h) }
  :: d_step { oldGrant[h] > 0 -> left[h] = MAX(left[h], oldGrant[h]); oldGrant[h] = 0 }

  /* With the new controllers. The report with the highest epoch wins, also if it comes after the recovery. */
  :: d_step { cluster != NOT_RESTORED && !IS_SETTLED(h) ->
       hasReported[h] = true;
       if
       :: epoch[h] > newEpoch -> newHost = h; newEpoch = epoch[h]; wasRunning = left[h] > 0
       :: else
       fi }
  :: d_step { newHost == h && !isOff[h] && (cluster == RECOVERED || WEAK(GRANTS_IN_RECOVERY)) &&
              (wasRunning || isConfirmed || WEAK(FROZEN_RUN_RESUMES)) ->
       left[h] = LEASE }
  :: d_step { isReportedOff && hasReported[h] && !isOff[h] ->
       isReportedOff = false; newHost = h; newEpoch = EPOCH_MAX + 1; epoch[h] = newEpoch }
  od
}
active proctype host0() { machine(0) }
active proctype host1() { machine(1) }

active proctype old_controllers() {
  do
  /* A failover. */
  :: d_step { oldLive && oldEpoch < EPOCH_MAX &&
              (left[oldHost] == 0 && oldGrant[oldHost] == 0 || HAS_LEFT_OLD(oldHost)) ->
       oldHost = 1 - oldHost; oldEpoch++ }
  :: d_step { oldLive = false }
  od
}

bit one_runner, off_means_off;

active proctype new_controllers() {
  do
#ifdef OLD_CONTROLLERS_LIVE
  :: d_step { cluster == NOT_RESTORED -> cluster = RECOVERING }
#else
  :: d_step { cluster == NOT_RESTORED && !oldLive -> cluster = RECOVERING }
#endif
  /* A host that is off counts only after `confirm-off`. The weakened rules wait a lease, and must fail nevertheless. */
  :: d_step { cluster == RECOVERING &&
              (KNOWN_HOSTS_ARE_SETTLED || WEAK(MISSING_HOST_EXPIRES)) && (WEAK(NOTHING) || waited == LEASE) ->
       cluster = RECOVERED }
  :: d_step { cluster != NOT_RESTORED && IS_SETTLED(0) && IS_SETTLED(1) -> isConfirmed = true }
  :: d_step { cluster == RECOVERED && newHost == NOBODY && (isConfirmed || WEAK(UNREPORTED_IS_OFF)) ->
       isReportedOff = true }
  INVARIANT(one_runner, left[0] == 0 || left[1] == 0)
  INVARIANT(off_means_off, !isReportedOff || left[0] == 0 && left[1] == 0)
  GOAL(RUN_THROUGH_RESTORE, cluster == RECOVERED && waited == LEASE && wasRunning && !hasFrozen && !isConfirmed)
  GOAL(START_AFTER_CONFIRMATION, newEpoch > EPOCH_MAX && left[newHost] > 0)
  GOAL(OLD_FAILOVER_IN_RECOVERY, cluster == RECOVERING && wasRunning && newHost == 0 && left[1] > 0)
  od
}
