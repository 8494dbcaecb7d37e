/* Three witnesses extend a lease, and the leader asks them before it declares the host down. */

#include "checks.inc"

#define WITNESSES 7
#include "lease.inc"

mtype = { FAILOVER, RUN_WITHOUT_LEADER };

active proctype checks() {
  do
  GOAL(FAILOVER, host == DOWN)
  GOAL(RUN_WITHOUT_LEADER, IS_KEPT_BY_WITNESSES)
  od
}
