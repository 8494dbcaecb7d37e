/* One run ends without its agent, while the host stays up because its keeper calls for other guests.

   Here `silence` is the time since a witness has heard the run. The host's silence is never longer, so a leader that may
   propose HostDown may also propose ExpireRuns, and HostDown is left out. */

#include "checks.inc"

mtype = {
  UNNAMED_RUN_EXTENDED,   /* the keeper extends a valid lease that its call has not named */
  NO_LIST_NAMES_NOTHING,  /* a witness takes an older keeper's call as an empty list */
  UNNAMED_RUN_FORGOTTEN,  /* a witness reports a long silence for a run that the latest call has not named */
  HEARTBEATS_NOT_BLOCKED, /* the leader grants the run while ExpireRuns is proposed */
  NO_ANSWER_IS_EXIT,      /* the keeper reports a VMM that does not answer */
  UNGRANTED_EXIT_COUNTS   /* the keeper reports the target of an aborted migration, which had the same epoch */
};
mtype = { EXPIRY_WHILE_HEARD, EXIT_BEFORE_EXPIRY, NAMED_RUN_CONTINUES, OLDER_KEEPER_EXTENDS };

#ifndef NO_EXITS          /* VMMs never exit, for fewer states */
#define NO_EXITS false
#endif

/* The list of the keeper's call. Any call may have any list: readings are stale, and keepers are replaced. */
mtype = { WITH_RUN, WITHOUT_RUN, NO_LIST };
mtype list = WITHOUT_RUN;

/* The log. EXPIRING: the entry ExpireRuns is proposed. */
mtype = { PLACED, EXPIRING, EXPIRED, REPORTED };
mtype placement = PLACED;

bool hasExited;           /* the run's VMM is gone, or in a final state */
bool ungrantedHasExited;  /* another VMM with this epoch, which never had a grant */
bool exitIsHeard;         /* by any one witness; the leader may use that at any later time */

#define IS_GRANTED (placement == PLACED || placement == EXPIRING)
#define IS_EXTENSIBLE (left > 0 && (list != WITHOUT_RUN || WEAK(UNNAMED_RUN_EXTENDED)))
#define IS_HEARD (list == WITH_RUN || list == NO_LIST && !WEAK(NO_LIST_NAMES_NOTHING))
#define SILENCE_AFTER_CALL(before) (IS_HEARD -> 0 : (WEAK(UNNAMED_RUN_FORGOTTEN) -> SILENCE_MAX : before))
#define MAY_GO_DOWN false
#define BLOCKS_HEARTBEATS (placement == EXPIRING && !WEAK(HEARTBEATS_NOT_BLOCKED))
#define ON_CALL_ENDED list = WITHOUT_RUN
#define ON_NEW_LEADER placement = (placement == EXPIRING -> PLACED : placement)
#include "lease.inc"

#define RUNS (left > 0 && !hasExited)
#define SEEMS_EXITED (hasExited || WEAK(NO_ANSWER_IS_EXIT) || ungrantedHasExited)
bit one_runner;

active proctype runs() {
  do
  /* The list is fixed before the first witness gets the call. */
  :: d_step { call == 0 && answers == 0 -> list = WITH_RUN }
  :: d_step { call == 0 && answers == 0 -> list = NO_LIST }
  :: d_step { placement == PLACED && QUERY_PROVES_SILENCE -> placement = EXPIRING; end_query() }
  :: d_step { placement == EXPIRING -> placement = EXPIRED }
  :: d_step { !NO_EXITS -> hasExited = true }
  :: d_step { WEAK(UNGRANTED_EXIT_COUNTS) -> ungrantedHasExited = true }
  :: d_step { SEEMS_EXITED && answers != 0 && list != NO_LIST -> exitIsHeard = true }
  :: d_step { exitIsHeard && IS_GRANTED -> placement = REPORTED }
  /* Another host runs the VM as soon as the log has ended this run. */
  INVARIANT(one_runner, IS_GRANTED || !RUNS)
  GOAL(EXPIRY_WHILE_HEARD, placement == PLACED && QUERY_PROVES_SILENCE && call > query && IS_MAJORITY(answers, WITNESSES))
  GOAL(EXIT_BEFORE_EXPIRY, placement == REPORTED && IS_KEPT_BY_WITNESSES)
  GOAL(NAMED_RUN_CONTINUES, list == WITH_RUN && MAY_EXTEND && IS_KEPT_BY_WITNESSES)
  GOAL(OLDER_KEEPER_EXTENDS, list == NO_LIST && MAY_EXTEND && IS_KEPT_BY_WITNESSES)
  od
}
