/* The lease of one run on one host: its VMM, agent and keeper, the witnesses and the leader.

   Times are ticks, and are relative to now: an age, or the time that is left. Each `d_step` is one atomic event, and
   any enabled event may be next. So a message is late if time passes before its next event, and lost if that never comes.

   A model includes checks.inc, sets parameters and hooks, and then includes this file. */

mtype = {
  REVIVAL,                /* the keeper extends a lease that has expired, or has not begun */
  ONE_SILENT_WITNESS,     /* the leader needs no majority */
  NO_ROUND_TRIP,          /* the leader ignores the age of its query */
  RESTART_IS_SILENCE,     /* a restarted witness reports a long silence */
  OWN_GRANTS_IGNORED,     /* the leader relies on the witnesses alone */
  LEASE_FROM_ANSWER,      /* an extension counts from the answers, not from the call */
  VALID_AT_CALL           /* the keeper checks the deadline before the call, not after the answers */
};

/* Parameters. The keeper's terms are a set of witnesses, one bit for each, and a lease. Only terms.pml changes them.
   By default one witness stands for a majority, which core.pml justifies. */
#ifndef WITNESSES
#define WITNESSES 1
#endif
#ifndef NEW_WITNESSES
#define NEW_WITNESSES WITNESSES
#endif
#ifndef LEASE
#define LEASE 2
#endif
#ifndef NEW_LEASE
#define NEW_LEASE LEASE
#endif
#ifndef QUERY_AGE_MAX
#define QUERY_AGE_MAX LEASE
#endif
#ifndef FIRST_LEASE
#define FIRST_LEASE LEASE
#endif
#ifndef PROMPT_VMM            /* grants and extensions reach the VMM without delay, for fewer states */
#define PROMPT_VMM false
#endif

/* Hooks: conditions. */
#ifndef IS_GRANTED            /* the log lets the run continue on this host */
#define IS_GRANTED true
#endif
#ifndef IS_EXTENSIBLE         /* what the keeper requires of the VMM */
#define IS_EXTENSIBLE (left > 0)
#endif
#ifndef TIME_MAY_PASS
#define TIME_MAY_PASS true
#endif
#ifndef IGNORES_HOST          /* the witnesses neither record nor answer the keeper's calls */
#define IGNORES_HOST false
#endif
#ifndef MAY_GO_DOWN
#define MAY_GO_DOWN true
#endif
#ifndef BLOCKS_HEARTBEATS
#define BLOCKS_HEARTBEATS (host == GOING_DOWN)
#endif

/* Hook: the silence that a witness reports after it has answered a call. */
#ifndef SILENCE_AFTER_CALL
#define SILENCE_AFTER_CALL(before) 0
#endif

/* Hooks: statements, each part of the event that it names. */
#ifndef ON_TICK
#define ON_TICK skip
#endif
#ifndef ON_HEARTBEAT_SENT
#define ON_HEARTBEAT_SENT skip
#endif
#ifndef ON_HEARTBEAT_ANSWERED
#define ON_HEARTBEAT_ANSWERED skip
#endif
#ifndef ON_GRANT              /* before the VMM takes the deadline */
#define ON_GRANT skip
#endif
#ifndef ON_EXTENSION          /* likewise */
#define ON_EXTENSION skip
#endif
#ifndef ON_CALL_ENDED
#define ON_CALL_ENDED skip
#endif
#ifndef ON_NEW_LEADER
#define ON_NEW_LEADER skip
#endif

#define NONE 99
#define LONGER_LEASE MAX(LEASE, NEW_LEASE)
#define SILENCE_MAX (LONGER_LEASE + QUERY_AGE_MAX)
#define HAS(set, w) ((set) >> (w) & 1)
#define SIZE(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))
#define IS_MAJORITY(some, set) (2 * SIZE((some) & (set)) > SIZE(set))
#define EXISTS(w) HAS(WITNESSES | NEW_WITNESSES, w)

/* The host. */
byte left = FIRST_LEASE;  /* until the VMM's deadline */
byte heartbeat = NONE;    /* age of the heartbeat in flight */
byte grant;               /* until the deadline of the grant that is on its way to the VMM */
byte call = NONE;         /* age of the keeper's call */
byte answers;             /* the witnesses that have answered it */
bool wasValid;            /* only for VALID_AT_CALL */
byte extension;           /* until the deadline of the extension that is on its way to the VMM */
bool keeperHasNewTerms;
#define KEEPER_WITNESSES (keeperHasNewTerms -> NEW_WITNESSES : WITNESSES)
#define KEEPER_LEASE (keeperHasNewTerms -> NEW_LEASE : LEASE)

/* The witnesses: the time since each has heard the host. */
byte silence[4];

/* The leader. */
byte leaderSilence;       /* the time since it has heard the host, or was elected */
byte query = NONE;        /* age of its query */
byte silent;              /* the witnesses that have reported enough silence */

/* The log. GOING_DOWN: the entry HostDown is proposed. */
mtype = { UP, GOING_DOWN, DOWN, OLD_TERMS, BOTH_TERMS, NEW_TERMS };
mtype host = UP;
mtype terms = OLD_TERMS;  /* those that the keeper may be using */
#define GRANTED_LEASE (terms == OLD_TERMS -> LEASE : NEW_LEASE)
#define TIMEOUT (terms == BOTH_TERMS -> LONGER_LEASE : GRANTED_LEASE)

#define SILENCE_NEEDED (TIMEOUT + (WEAK(NO_ROUND_TRIP) -> 0 : query))
#define IS_SILENT(set) ((set) == 0 || IS_MAJORITY(silent, set) || WEAK(ONE_SILENT_WITNESS) && (silent & (set)))
#define QUERY_PROVES_SILENCE \
  (query != NONE && (leaderSilence >= SILENCE_NEEDED || WEAK(OWN_GRANTS_IGNORED)) && \
   (terms == NEW_TERMS || IS_SILENT(WITNESSES)) && (terms == OLD_TERMS || IS_SILENT(NEW_WITNESSES)))
#define MAY_EXTEND (IS_MAJORITY(answers, KEEPER_WITNESSES) && (IS_EXTENSIBLE || wasValid || WEAK(REVIVAL)))

inline end_call() { call = NONE; answers = 0; wasValid = false; ON_CALL_ENDED }
inline end_query() { query = NONE; silent = 0 }
inline deliver(deadline) { left = MAX(left, deadline); deadline = 0 }
inline send_to_vmm(deadline) { if :: PROMPT_VMM -> deliver(deadline) :: else fi }

active proctype time() {
  do
  :: d_step { TIME_MAY_PASS ->
       COUNT_DOWN(left); COUNT_DOWN(grant); COUNT_DOWN(extension);
       COUNT_UP(leaderSilence, SILENCE_MAX);
       COUNT_UP(silence[0], EXISTS(0) * SILENCE_MAX); COUNT_UP(silence[1], EXISTS(1) * SILENCE_MAX);
       COUNT_UP(silence[2], EXISTS(2) * SILENCE_MAX); COUNT_UP(silence[3], EXISTS(3) * SILENCE_MAX);
       /* Older messages would give a deadline in the past. */
       heartbeat = (heartbeat + 1 < LONGER_LEASE -> heartbeat + 1 : NONE);
       if :: call + 1 < KEEPER_LEASE -> call++ :: else -> end_call() fi;
       if :: query < QUERY_AGE_MAX -> query++ :: else -> end_query() fi;
       ON_TICK }
  od
}

active proctype agent() {
  do
  :: d_step { heartbeat = 0; grant = 0; ON_HEARTBEAT_SENT }
  :: d_step { grant > 0 -> ON_GRANT; deliver(grant) }
  od
}

/* The keeper knows nothing of grants, and remembers nothing but its terms. So a restart only loses a call. */
active proctype keeper() {
  do
  :: d_step { end_call(); call = 0; wasValid = WEAK(VALID_AT_CALL) && left > 0 }
  :: d_step { MAY_EXTEND ->
       extension = KEEPER_LEASE - (WEAK(LEASE_FROM_ANSWER) -> 0 : call);
       send_to_vmm(extension);
       end_call() }
  /* The VMM takes it like any grant, even if the lease has expired since the keeper's check. */
  :: d_step { extension > 0 -> ON_EXTENSION; deliver(extension) }
  od
}

inline witness(w) {
  do
  :: d_step { call != NONE && HAS(KEEPER_WITNESSES, w) && !IGNORES_HOST ->
       silence[w] = SILENCE_AFTER_CALL(silence[w]); answers = answers | 1 << w }
  :: d_step { query != NONE && silence[w] >= SILENCE_NEEDED -> silent = silent | 1 << w }
  /* A restart, or a very late call. */
  :: d_step { silence[w] = (WEAK(RESTART_IS_SILENCE) -> SILENCE_MAX : 0) }
  od
}
#if EXISTS(0)
active proctype witness0() { witness(0) }
#endif
#if EXISTS(1)
active proctype witness1() { witness(1) }
#endif
#if EXISTS(2)
active proctype witness2() { witness(2) }
#endif
#if EXISTS(3)
active proctype witness3() { witness(3) }
#endif

inline answer_with_grants() {
  grant = (IS_GRANTED && heartbeat < GRANTED_LEASE -> GRANTED_LEASE - heartbeat : 0);
  send_to_vmm(grant);
  heartbeat = NONE
}

active proctype leader() {
  do
  :: d_step { heartbeat != NONE && !BLOCKS_HEARTBEATS ->
       leaderSilence = 0; host = UP; ON_HEARTBEAT_ANSWERED; answer_with_grants() }
  :: d_step { host == UP -> query = 0; silent = 0 }
  :: d_step { host == UP && MAY_GO_DOWN && QUERY_PROVES_SILENCE -> host = GOING_DOWN; end_query() }
  :: d_step { host == GOING_DOWN -> host = DOWN }
  /* A new leader. The proposal of the previous one is committed by now, or never. */
  :: d_step { leaderSilence = 0; end_query(); host = (host == GOING_DOWN -> UP : host); ON_NEW_LEADER }
  od
}

/* No deadline on a host that is down is in the future. Every model checks this. */
bit down_means_expired;
active proctype lease_checks() {
  do
  INVARIANT(down_means_expired, host != DOWN || left == 0)
  od
}

/* The lease is valid although every grant of the leader has expired. */
#define IS_KEPT_BY_WITNESSES (left > 0 && leaderSilence >= LONGER_LEASE)
