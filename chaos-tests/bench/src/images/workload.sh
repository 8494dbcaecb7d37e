# Runs in the guest after its boot, and does what the kernel parameter workload= names. It then switches the guest off
# at once, so that the memory stays as it is.
trap 'echo o > /proc/sysrq-trigger' EXIT
set -eu

case $(cat /proc/cmdline) in
*workload=cache*)
  find /usr /var /etc -xdev -type f -print0 | xargs -0 cat > /dev/null
  ;;
*workload=database*)
  pg_ctlcluster 15 main start
  # The rows of pgbench are mostly blanks, so this table has text, numbers and digests instead.
  find /usr/include /usr/lib/python3* /usr/share/perl* -type f \( -name '*.h' -o -name '*.py' -o -name '*.pm' \) -print0 |
    xargs -0 cat | tr -cd '\n -[^-~' | awk 'length > 20' > /var/tmp/lines
  su postgres -c 'psql -q -v ON_ERROR_STOP=1' <<'END'
create table lines (line text);
copy lines from '/var/tmp/lines';
create table orders as
  select row_number() over () as id, md5(line)::uuid as token, (random() * 1e5)::int as customer,
    round((random() * 1e3)::numeric, 2) as amount, now() - random() * interval '1 year' as placed, line
  from lines;
alter table orders add primary key (id);
create index on orders (customer);
update orders set amount = amount + 1 where customer < 10000;
select count(*), sum(amount) from orders;
END
  ;;
esac

# Linux reports free pages after two seconds, a sixteenth of them at a time.
sleep 30
echo "the workload is done"
