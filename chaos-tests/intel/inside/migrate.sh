# Moves the writing probe guest by encrypted pre-copy, and back by post-copy.
. /tests/cluster.sh
PAGES=1024
export DROVER_POINTS_DIR=/tmp/points
PAUSE_POINT=$DROVER_POINTS_DIR/source.before_pause

check_line() {
  case $line in
  "probe t="*" lost=0 back=0" | "probe t="*" lost=0 back=0 "* | "probe pong "* | "") ;;
  "probe up "*) expect "boots of the guest" $((boots += 1)) = 1 ;;
  *) fail "the guest reports a fault" ;;
  esac
}

# Waits until the guest has written $1 more pages. It rewrites its pages in order, and checks each page first.
await_writes() {
  catch_up
  await_line 'probe t=*'
  enough=$(($(field written) + $1))
  for _ in $(seq $PATIENCE_S); do
    await_line 'probe t=*'
    if test "$(field written)" -ge $enough; then return; fi
  done
  fail "the guest has stopped writing"
}

# Migrates to the host $1, with the options after it.
migrate() {
  ask migrate vm "$@" --compression off
  tr -d ' \n' </tmp/answer && echo
  expect "the phase" "$(json phase)" = "done"
  expect "the target" "$(json to)" = "$1"
  # The receipt precedes the options, which have this key too.
  expect "unencrypted pages" "$(json plaintext)" = false
}

mkdir -m 777 $DROVER_POINTS_DIR
start_cluster 1 2
ask vm create vm --image probe --memory 16MiB --cmdline "own=$((PAGES * 4))K rate=400 hz=100" --start --wait
boots=0
attach
await_line 'probe t=*'
ask vm show vm
first=$(json host)
second=host$((3 - ${first#host}))

# The guest writes between the last round and the pause. Only the final dirty log has these pages.
touch $PAUSE_POINT
migrate "$second" &
await "the end of the last round" test -e $PAUSE_POINT.reached
await_writes 1
rm $PAUSE_POINT
wait $!
expect "the receipt's post-copy" "$(json post_copy)" = null
expect "pages sent" "$(json pages)" -gt $PAGES
await_writes $PAGES

# The guest writes faster than this bandwidth, and one pass over its pages takes longer than the deadline.
migrate "$first" --allow-postcopy --bandwidth 1 --deadline 2s --max-downtime 600ms
expect "the receipt's post-copy" "$(json post_copy)" = "{"
expect "pages that the guest waited for" "$(json faults)" -gt 0
await_writes $PAGES
