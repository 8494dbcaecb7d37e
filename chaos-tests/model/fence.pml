/* `ctl host fence`: the witnesses ignore a host, so that its lease expires and the leader can declare it down.

   The order proves nothing. It may be lost, expire, or be forgotten in a restart; the leader still asks for silence.
   With -DCALLS_ARRIVE the witness gets a call in every tick, so that only the order can lead to a failover. */

#include "checks.inc"

mtype = {
  DOWN_AFTER_A_LEASE,     /* the leader declares the host down one lease after the witness has accepted the order */
  FENCED_CALL_ANSWERED,   /* the witness does not record the call, but answers it */
  FENCE_IS_SILENCE        /* the witness reports a long silence as soon as it has the order */
};
mtype = { FENCED_HOST_FAILS_OVER };

bool wasOrdered;
bool isIgnored;           /* in the witness's memory */
byte sinceOrder;

#ifdef CALLS_ARRIVE
#define TIME_MAY_PASS (isIgnored || silence[0] == 0)
#endif
#define IGNORES_HOST isIgnored
#define ON_TICK COUNT_UP(sinceOrder, (wasOrdered -> LEASE : 0))
#include "lease.inc"

bit only_fence_ends_contact;

active proctype fence() {
  do
  :: d_step { wasOrdered = true; isIgnored = true }
  :: d_step { isIgnored = false }
  :: d_step { WEAK(DOWN_AFTER_A_LEASE) && sinceOrder == LEASE && leaderSilence >= LEASE -> host = DOWN }
  :: d_step { WEAK(FENCED_CALL_ANSWERED) && isIgnored && call != NONE -> answers = WITNESSES }
  :: d_step { WEAK(FENCE_IS_SILENCE) && isIgnored -> silence[0] = SILENCE_MAX }
#ifdef CALLS_ARRIVE
  INVARIANT(only_fence_ends_contact, host == UP || wasOrdered)
#endif
  GOAL(FENCED_HOST_FAILS_OVER, host == DOWN)
  od
}
