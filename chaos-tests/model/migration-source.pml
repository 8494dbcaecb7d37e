/* A hand-over, with the source as the modelled host. The other hosts run the VM as soon as the log lets them.

   The keeper goes on extending the source's lease after the commit. That is harmless: only the abort resumes it. */

#include "checks.inc"

mtype = {
  EXTENSION_RESUMES,      /* an extension ends the pause for the hand-over */
  PAUSE_IS_ASSUMED        /* the hand-over is committed without the pause, once the source was silent for a lease */
};
mtype = { EXTENDED_AFTER_COMMIT, RESUMED_WITHOUT_GRANT, COMMIT_WHILE_DOWN };

mtype = { OPEN, COMMITTED, ABORTED };
mtype migration = OPEN;   /* in the log: the first of commit and abort wins */
bool hasFailedOver;       /* in the log */
bool isPaused;            /* the source, for the hand-over */
bool targetIsReady;

#define IS_GRANTED (migration != COMMITTED && !hasFailedOver)
#define ON_EXTENSION isPaused = isPaused && !WEAK(EXTENSION_RESUMES)
#include "lease.inc"

bit one_runner;

active proctype hand_over() {
  do
  /* A frozen guest can be handed over too, and the source may not know of an abort yet. */
  :: d_step { !targetIsReady -> isPaused = true; targetIsReady = true }
  :: d_step { migration == OPEN && (targetIsReady || WEAK(PAUSE_IS_ASSUMED) && leaderSilence >= LEASE) ->
       migration = COMMITTED }
  :: d_step { migration == OPEN -> migration = ABORTED }
  :: d_step { migration == ABORTED -> isPaused = false }
  :: d_step { host == DOWN && IS_GRANTED -> hasFailedOver = true; migration = ABORTED }
  INVARIANT(one_runner, (left > 0 && !isPaused) + (migration == COMMITTED) + hasFailedOver <= 1)
  GOAL(EXTENDED_AFTER_COMMIT, migration == COMMITTED && IS_KEPT_BY_WITNESSES)
  GOAL(RESUMED_WITHOUT_GRANT, targetIsReady && !isPaused && IS_KEPT_BY_WITNESSES)
  GOAL(COMMIT_WHILE_DOWN, migration == COMMITTED && host == DOWN)
  od
}
