/* A VM loses its lease and gets it again, as its restart policy changes.

   Each change raises the revision: even ones require a lease, odd ones do not. The cluster relies on a lease only after
   the VMM has accepted the current revision. An extension has no revision, and always requires a lease. */

#include "checks.inc"

mtype = {
  LEASE_IS_ASSUMED,       /* the cluster relies on the lease without the VMM's report */
  NO_DEADLINE_IS_VALID,   /* the keeper extends a VMM without a lease, whose deadline reads as the highest number */
  EXTENSION_COPIES_POLICY,/* the keeper repeats "without a lease" as it has read it from the VMM */
  REVISION_IGNORED        /* the VMM takes a late grant without a lease */
};
mtype = { FAILOVER_AFTER_CHANGES, RUN_WHILE_DOWN };

#define REVISION_MAX 3
#define NEEDS_NO_LEASE(revision) ((revision) % 2 == 1)

byte revision;            /* in the log */
bool mayLackLease;        /* in the log: Vm.without_lease */
bool hasFailedOver;       /* in the log */
byte answered;            /* the revision in the newest answer to a heartbeat */
byte issued = 1;          /* those in all answers, one bit for each */
byte vmmRevision;
bool vmmLacksLease;
byte reported;            /* the newest revision under which the agent saw that the VMM has a lease */
bool extensionLacksLease; /* only for EXTENSION_COPIES_POLICY */

/* RunPermission::grant, without the change of the deadline. */
inline take_policy(given, lacksLease, isLatest) {
  if
  :: given > vmmRevision -> vmmRevision = given; vmmLacksLease = vmmLacksLease && lacksLease
  :: else
  fi;
  if
  :: isLatest -> vmmLacksLease = lacksLease && (given == vmmRevision || WEAK(REVISION_IGNORED))
  :: else
  fi
}

inline take_grant(given, isLatest) {
  take_policy(given, NEEDS_NO_LEASE(given), isLatest);
  reported = (!NEEDS_NO_LEASE(given) && !vmmLacksLease -> MAX(reported, given) : reported)
}

#define IS_GRANTED (!hasFailedOver)
#define IS_EXTENSIBLE (vmmLacksLease -> WEAK(NO_DEADLINE_IS_VALID) : left > 0)
#define ON_HEARTBEAT_ANSWERED \
  answered = (IS_GRANTED -> revision : answered); \
  issued = issued | 1 << answered; \
  mayLackLease = mayLackLease || IS_GRANTED && NEEDS_NO_LEASE(revision)
#define ON_GRANT take_grant(answered, grant >= left)
#define ON_EXTENSION take_policy(vmmRevision, extensionLacksLease, extension >= left)
#include "lease.inc"

bit one_runner;

inline late_grant(given) { d_step { HAS(issued, given) -> take_grant(given, left == 0) } }

active proctype policy() {
  do
  /* On a host that is down the VM keeps its lease until the host returns. */
  :: d_step { revision < REVISION_MAX && !hasFailedOver ->
       revision++; mayLackLease = mayLackLease || NEEDS_NO_LEASE(revision) && host != DOWN }
  /* A grant reaches the VMM after its deadline, and after newer grants. */
  :: late_grant(1)
  :: late_grant(2)
  :: late_grant(3)
  /* The report is no heartbeat, and can arrive while the host is down. */
  :: d_step { !NEEDS_NO_LEASE(revision) && (reported == revision || WEAK(LEASE_IS_ASSUMED)) -> mayLackLease = false }
  :: d_step { host == DOWN && !mayLackLease && !NEEDS_NO_LEASE(revision) -> hasFailedOver = true }
  :: d_step { WEAK(EXTENSION_COPIES_POLICY) && extension > 0 -> extensionLacksLease = vmmLacksLease }
  INVARIANT(one_runner, !hasFailedOver || left == 0 && !vmmLacksLease)
  GOAL(FAILOVER_AFTER_CHANGES, hasFailedOver && vmmRevision == 2)
  GOAL(RUN_WHILE_DOWN, host == DOWN && vmmLacksLease)
  od
}
