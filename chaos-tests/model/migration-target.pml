/* A hand-over, with the target as the modelled host. It is ready, and the source is paused.

   Any grant starts a ready VMM, and the VMM cannot tell an extension from a grant. Its deadline is 0 until the first
   grant, so the keeper leaves it alone. */

#include "checks.inc"

mtype = {
  READY_IS_EXTENDED,      /* the keeper skips only frozen VMMs */
  COMMIT_IS_NO_CONTACT    /* the leader does not count the commit's call, whose answer has a lease, as a heartbeat */
};
mtype = { TARGET_RUNS_WITHOUT_LEADER, TARGET_FAILS_OVER };

mtype = { OPEN, COMMITTED, ABORTED };
mtype migration = OPEN;   /* in the log; the source resumes after an abort */
bool hasFailedOver;       /* in the log */
bool hasStarted;          /* the target's VMM */

#define FIRST_LEASE 0
#define IS_GRANTED (migration == COMMITTED && !hasFailedOver)
#define IS_EXTENSIBLE (left > 0 || WEAK(READY_IS_EXTENDED) && !hasStarted && host == UP)
#define ON_GRANT hasStarted = true
#define ON_EXTENSION hasStarted = true
#include "lease.inc"

bit one_runner;

active proctype hand_over() {
  do
  /* CommitHandover takes the place of a heartbeat. */
  :: d_step { migration == OPEN && heartbeat != NONE && host == UP ->
       migration = COMMITTED;
       leaderSilence = (WEAK(COMMIT_IS_NO_CONTACT) -> leaderSilence : 0);
       answer_with_grants() }
  :: d_step { migration == OPEN -> migration = ABORTED }
  :: d_step { host == DOWN && IS_GRANTED -> hasFailedOver = true }
  INVARIANT(one_runner, (left > 0) + (migration == ABORTED) + hasFailedOver <= 1)
  GOAL(TARGET_RUNS_WITHOUT_LEADER, IS_KEPT_BY_WITNESSES)
  GOAL(TARGET_FAILS_OVER, hasStarted && hasFailedOver)
  od
}
