/* How a model names its invariants, weakened rules and goals. */

mtype = { NOTHING };

/* -DWEAKEN=NAME replaces one rule by a weaker one. An invariant must then fail. */
#ifndef WEAKEN
#define WEAKEN NOTHING
#endif
#define WEAK(rule) (WEAKEN == rule)

/* An option of a `do` loop. `name` is a bit that stays 0, so that pan prints "assertion violated name". */
#define INVARIANT(name, holds) :: !(holds) -> assert(name)

/* -DREACH=NAME asserts that a state is never reached. That must fail: a model that does nothing is safe too. */
#ifndef REACH
#define REACH NOTHING
#endif
bit goal_is_unreachable;
#define GOAL(goal, reached) INVARIANT(goal_is_unreachable, !(REACH == goal && (reached)))

#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define COUNT_DOWN(time) time = (time > 0 -> time - 1 : 0)
#define COUNT_UP(time, limit) time = (time < (limit) -> time + 1 : time)
