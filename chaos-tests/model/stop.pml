/* A VM is stopped, and reported off. Its agent may hang, and the keeper then extends a run that has no grant.

   "Off" stands for all that needs the end of the run: Redfish's `Off`, a new run, deleting a disk, and another agent's
   takeover of the host. */

#include "checks.inc"

mtype = {
  OFF_AFTER_A_LEASE,      /* a run that has had no grant for a lease counts as ended */
  UNREACHABLE_IS_OFF,     /* so does a run whose host the leader has not heard for a lease */
  LEASE_OF_THE_HOST       /* the keeper checks the host's last heartbeat, not the VMM's own deadline */
};
mtype = { RUN_WHILE_STOPPING, OFF_WITHOUT_AGENT };

mtype = { RUNNING, STOPPING, OFF };
mtype vm = RUNNING;       /* in the log */
bool isKilled;            /* the VMM has exited, or has got SIGKILL */
byte sinceStop;
byte hostLeft;            /* only for LEASE_OF_THE_HOST */

#define IS_GRANTED (vm == RUNNING)
#define IS_EXTENSIBLE (left > 0 || hostLeft > 0)
#define ON_HEARTBEAT_ANSWERED hostLeft = (WEAK(LEASE_OF_THE_HOST) -> LEASE - heartbeat : 0)
#define ON_TICK COUNT_UP(sinceStop, (vm == STOPPING -> LEASE : 0)); COUNT_DOWN(hostLeft)
#include "lease.inc"

#define RUNS (left > 0 && !isKilled)
bit off_means_off;

active proctype stop() {
  do
  :: d_step { vm == RUNNING -> vm = STOPPING }
  :: d_step { vm != RUNNING -> isKilled = true }
  /* The agent's report, or HostDown. */
  :: d_step { vm == STOPPING && (isKilled || host == DOWN ||
                                 WEAK(OFF_AFTER_A_LEASE) && sinceStop == LEASE ||
                                 WEAK(UNREACHABLE_IS_OFF) && leaderSilence >= LEASE) ->
       vm = OFF; sinceStop = 0 }
  INVARIANT(off_means_off, vm != OFF || !RUNS)
  GOAL(RUN_WHILE_STOPPING, sinceStop == LEASE && RUNS)
  GOAL(OFF_WITHOUT_AGENT, vm == OFF && !isKilled && host == UP)
  od
}
