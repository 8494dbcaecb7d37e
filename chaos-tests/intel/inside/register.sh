# Makes the cluster know host2, which cannot scale the TSC, before host1 boots a guest.
. /tests/cluster.sh

start_cluster 2
ask host show host2
expect "the host's TSC scaling" "$(json tsc_scaling)" = false
# This host stays up for the controller until its lease ends.
ask host cordon host2
