/* The keeper's terms change: its witnesses (NEW_WITNESSES), its lease (NEW_LEASE), or both.

   A keeper whose agent hangs uses the old terms for any length of time. So the leader respects both until a heartbeat
   confirms that the keeper has switched, and a longer old lease has expired after that. */

#include "checks.inc"

mtype = {
  OLD_TERMS_DROPPED,      /* the new terms replace the old ones at once */
  TIMER_ENDS_CHANGE,      /* they replace them one old lease after the change, without a confirmation */
  CONFIRMATION_SUFFICES,  /* the leader does not wait for the last long extension */
  QUERY_OUTLIVES_CHANGE,  /* it judges a query by a shorter lease than the one at the query's start */
  AGENT_CONFIRMS,         /* the agent confirms terms that its keeper does not have yet */
  KEEPER_FORGETS_TERMS    /* a restarted keeper gets the old terms again */
};
mtype = { FAILOVER_WITH_NEW_TERMS, RUN_WITH_NEW_TERMS };

bool isOffered;           /* an answer to a heartbeat had the new terms */
bool heartbeatConfirms;
bool isConfirmed;         /* in the leader's memory */
byte waited;              /* since then */

#define WAIT (LEASE > NEW_LEASE && !WEAK(CONFIRMATION_SUFFICES) -> LEASE : 0)
#define ON_HEARTBEAT_SENT heartbeatConfirms = (WEAK(AGENT_CONFIRMS) -> isOffered : keeperHasNewTerms)
#define ON_HEARTBEAT_ANSWERED \
  isOffered = terms != OLD_TERMS; \
  isConfirmed = terms == BOTH_TERMS && (isConfirmed || heartbeatConfirms); \
  heartbeatConfirms = false
#define IS_WAITING (isConfirmed || WEAK(TIMER_ENDS_CHANGE) && terms == BOTH_TERMS)
#define ON_TICK \
  COUNT_UP(waited, (IS_WAITING -> WAIT : 0)); \
  heartbeatConfirms = heartbeatConfirms && heartbeat != NONE
#define ON_NEW_LEADER isConfirmed = false; waited = 0
#include "lease.inc"

active proctype change() {
  do
  :: d_step { terms == OLD_TERMS -> terms = (WEAK(OLD_TERMS_DROPPED) -> NEW_TERMS : BOTH_TERMS) }
  :: d_step { isOffered && !keeperHasNewTerms -> keeperHasNewTerms = true; end_call() }
  :: d_step { IS_WAITING && waited == WAIT ->
       terms = NEW_TERMS; isConfirmed = false; waited = 0;
       if :: WEAK(QUERY_OUTLIVES_CHANGE) :: else -> end_query() fi }
  :: d_step { WEAK(KEEPER_FORGETS_TERMS) -> keeperHasNewTerms = false; end_call() }
  GOAL(FAILOVER_WITH_NEW_TERMS, terms == NEW_TERMS && host == GOING_DOWN && leaderSilence == NEW_LEASE)
  GOAL(RUN_WITH_NEW_TERMS, terms == NEW_TERMS && IS_KEPT_BY_WITNESSES)
  od
}
