#!/bin/bash
# guest.sh CMD…   Runs CMD in a disposable User Mode Linux guest with a kernel NFSv4 server and two NFS clients that act as
# separate hosts, and exits with CMD's status. Needs no root, virtualisation or kernel modules, and does not modify the host.
#
# The guest mounts the host's root read-only under an in-memory overlay. CMD gets these environment variables:
#   NFS_A NFS_B        the export as host A and host B mount it: two network namespaces, two host names, two clients of the server
#   NFS_SRV            the exported directory itself
# and these commands:
#   on-a CMD, on-b CMD               run CMD with the network and the host name of that host
#   nfs-server start|stop            control the server; its grace period equals its lease time
#   nfs-mount a|b [OPTIONS [NAME]]   remount the export with these options and this host name
# Settings: GUEST_NFS_LEASE=10 (seconds; the Linux minimum)  GUEST_DELAY= (one-way netem delay, e.g. 500us)  GUEST_V3= (1: NFSv3 too)
#   GUEST_TIMEOUT=300 (seconds)  GUEST_LOG=FILE (kernel log)  GUEST_MEMORY=1536M  GUEST_DISK=400M
#   GUEST_TAPS="DEVICE=ADDRESS …"    connect the server, host A and host B to three TAP devices on one /24 network, instead of
#                                    to each other. GUEST_DELAY then does not apply.
# Debian packages: user-mode-linux nfs-kernel-server iproute2 e2fsprogs faketime; gcc as well where the processor has AMX.
set -u
self=$(readlink -f "$0")
here=$(dirname "$self")

if [ "${1-}" != --first ] && [ "${1-}" != --second ]; then # ---- this machine
  work=$(mktemp -d /tmp/nfs-guest.XXXXXX)
  # The guest has a session of its own, so it would outlive a signal to this script.
  trap '[ ! -s "$work/pid" ] || kill -KILL -- "-$(<"$work/pid")" 2>/dev/null; rm -rf "$work"' EXIT
  mkdir "$work/io" "$work/uml"
  export -p >"$work/env"
  { printf 'cd %q\nset --' "$PWD"; printf ' %q' "$@"; echo; } >"$work/command"
  printf '#!/bin/bash\nexec %q --first %q\n' "$self" "$work" >"$work/init"
  chmod +x "$work/init"
  preload=
  if grep -qw amx_tile /proc/cpuinfo; then
    gcc -O2 -shared -fPIC -o "$work/xstate.so" "$here/xstate.c" || exit 125
    preload=LD_PRELOAD=$work/xstate.so
  fi
  devices=()
  for tap in ${GUEST_TAPS-}; do devices+=("eth${#devices[@]}=tuntap,${tap%=*}"); done
  log=${GUEST_LOG:-$work/kernel.log}
  # The guest runs in its own session, so its nice value must be set on its autogroup (sched(7)).
  start='echo $$ >"$0"; nice 2>/dev/null >/proc/self/autogroup; exec env "$@"'
  # The kernel sometimes loses the signal of its one-shot timer, and then never sets the timer again. A spare
  # signal restarts it. Before the boot, that signal would kill the kernel.
  while sleep 0.2 && kill -0 $$; do
    [ ! -e "$work/io/booted" ] || kill -ALRM "$(<"$work/pid")" || break
  done </dev/null &>/dev/null &
  # The pipe keeps the guest from making our caller's descriptors non-blocking.
  (
    timeout -k 5 "${GUEST_TIMEOUT:-300}" setsid sh -c "$start" "$work/pid" $preload /usr/bin/linux.uml \
      rootfstype=hostfs rootflags=/ ro mem="${GUEST_MEMORY:-1536M}" uml_dir="$work/uml/" init="$work/init" "${devices[@]}" \
      con=null con0=null,fd:2 ssl=null ssl0=null,fd:1 quiet panic=-1 </dev/null 2>"$log"
    status=$?
    # Rarely the kernel leaves a process of its group behind, which would keep the pipe open for ever.
    [ ! -s "$work/pid" ] || kill -KILL -- "-$(<"$work/pid")" 2>/dev/null
    rm -f "$work/pid"
    exit $status
  ) | cat
  status=${PIPESTATUS[0]}
  [ ! -s "$work/io/status" ] || exit "$(cat "$work/io/status")"
  echo "guest.sh: the guest did not finish ($status); the end of its kernel log:" >&2
  tail -n 30 "$log" >&2
  [ "$status" = 124 ] && exit 124
  exit 125
fi

work=$2
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
off() { sync -f /guest/io 2>/dev/null; echo o >/proc/sysrq-trigger; sleep 9; }
die() { echo "guest.sh (in the guest): no $*"; off; }

# Load modules and their dependencies manually, because kmod is unavailable for the guest kernel.
load() {
  perl -e '
    my $base = shift; my (%needs, %path, %done);
    open my $list, "<", "$base/modules.dep" or die "$base/modules.dep: $!";
    while (<$list>) { chomp; my ($file, $rest) = split /:\s*/, $_, 2; my ($name) = $file =~ m{([^/]+)\.ko$}; $name =~ tr/-/_/;
      $path{$name} = $file; $needs{$file} = [$file, split(" ", $rest // "")]; }
    for my $name (@ARGV) { $path{$name} or die "no module $name\n";
      for my $file (reverse @{$needs{$path{$name}}}) { next if $done{$file}++;
        open my $module, "<", "$base/$file" or die "$file: $!";
        my $none = ""; syscall(313, fileno($module), $none, 0) && $! != 17 && die "$file: $!\n"; } }
    ' "/usr/lib/uml/modules/$(uname -r)" "$@"
}

if [ "$1" = --first ]; then # ---- the guest, first process, on the read-only root
  exec </dev/null >/dev/ttyS0 2>&1
  stty raw -echo </dev/ttyS0
  mount -n -t proc proc /proc || die proc
  load overlay || die overlay
  mount -t tmpfs -o size=90% tmpfs /mnt && mkdir /mnt/u /mnt/w /mnt/r || die tmpfs
  mount -t overlay overlay -o lowerdir=/,upperdir=/mnt/u,workdir=/mnt/w /mnt/r || die overlay
  cd /mnt/r || die root
  mount -t devtmpfs dev dev
  mkdir -p guest
  mount -t tmpfs tmpfs guest
  mkdir guest/io guest/bin guest/srv guest/a guest/b
  mount -t hostfs -o "$work/io" none guest/io || die io
  cp "$work/env" "$work/command" guest/
  cp "$self" guest/self
  mount -n --move . / && exec chroot . /bin/bash /guest/self --second "$work"
  die root
fi

# ---- the guest, first process, on the overlay
: >/guest/io/booted
mount -t proc proc /proc
mount -t sysfs sys /sys
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs /run
mkdir /run/netns /run/rpc_pipefs /run/lock /run/sendsigs.omit.d
mount --make-rprivate /
hostname server
ip link set lo up
load sunrpc nfs nfsv4 nfsd veth loop sch_netem || die modules
export NFS_A=/guest/a NFS_B=/guest/b NFS_SRV=/guest/srv
mine=$(declare -p NFS_A NFS_B NFS_SRV)
. /guest/env
eval "$mine"
unset LD_PRELOAD
export PATH=/guest/bin:$PATH:/usr/sbin:/sbin TMPDIR=/tmp
: "${GUEST_NFS_LEASE:=10}" "${GUEST_DELAY:=}" "${GUEST_V3:=}"
export GUEST_NFS_LEASE GUEST_V3
[ -z "$GUEST_V3" ] || load nfsv3 || die nfsv3
for host in a b; do
  ip netns add $host && ip -n $host link set lo up || die namespace $host
  : >/run/uts-$host
  unshare --uts=/run/uts-$host hostname host-$host
  printf '#!/bin/sh\nexec nsenter --net=/run/netns/%s --uts=/run/uts-%s "$@"\n' $host $host >/guest/bin/on-$host
done

connect_to_each_other() {
  export NFS_ADDRESS=10.9.0.1
  echo 1 >/proc/sys/net/ipv4/ip_forward
  ip addr add $NFS_ADDRESS/32 dev lo || die address
  local host number=1
  for host in a b; do
    printf '%s\n' "link add v$host type veth peer name eth0 netns $host" "addr add 10.9.$number.1/24 dev v$host" "link set v$host up" |
      ip -b - || die link to $host
    printf '%s\n' "addr add 10.9.$number.2/24 dev eth0" 'link set eth0 up' "route add default via 10.9.$number.1" |
      ip -n $host -b - || die link $host
    [ -z "$GUEST_DELAY" ] || { tc qdisc add dev v$host root netem delay $GUEST_DELAY; tc -n $host qdisc add dev eth0 root netem delay $GUEST_DELAY; }
    number=2
  done
}

# Prints the commands that configure the device $1 for the entry $2 of GUEST_TAPS. See keepNeighbours in net_namespaces.ts.
tap_commands() {
  printf '%s\n' "addr add ${2#*=}/24 dev $1" "link set $1 up" "ntable change name arp_cache dev $1 base_reachable 36000000"
}

connect_to_taps() {
  export NFS_ADDRESS=${1#*=}
  ip link set eth1 netns a && ip link set eth2 netns b || die devices
  tap_commands eth0 "$1" | ip -b - && tap_commands eth1 "$2" | ip -n a -b - && tap_commands eth2 "$3" | ip -n b -b - || die links
}

if [ -n "${GUEST_TAPS-}" ]; then connect_to_taps $GUEST_TAPS; else connect_to_each_other; fi
cat >/guest/bin/nfs-server <<'X'
#!/bin/sh
[ "$1" = start ] || exec rpc.nfsd 0
versions="-N 3 -U"
[ -z "$GUEST_V3" ] || versions="-V 3"
echo $GUEST_NFS_LEASE >/proc/fs/nfsd/nfsv4leasetime
echo $GUEST_NFS_LEASE >/proc/fs/nfsd/nfsv4gracetime
exec rpc.nfsd $versions -G $GUEST_NFS_LEASE -L $GUEST_NFS_LEASE 8
X
cat >/guest/bin/nfs-mount <<'X'
#!/bin/sh
host=$1 options=${2:-vers=4.2} name=${3:-host-$1}
if mountpoint -q /guest/$host; then umount /guest/$host || exit; fi
case ,$options, in *,vers=3,*) path=/guest/srv ;; *) path=/ ;; esac
exec nsenter --net=/run/netns/$host --uts=/run/uts-$host unshare --uts sh -c "hostname $name; mount -t nfs -o $options $NFS_ADDRESS:$path /guest/$host"
X
chmod +x /guest/bin/*
truncate -s "${GUEST_DISK:-400M}" /guest/image && mkfs.ext4 -q -E nodiscard /guest/image && mount -o loop /guest/image /guest/srv || die ext4
chmod 1777 /guest/srv
mount -t rpc_pipefs sunrpc /run/rpc_pipefs && mount -t nfsd nfsd /proc/fs/nfsd || die nfsd
rm -rf /var/lib/nfs /etc/exports.d
mkdir -p /var/lib/nfs/nfsdcld /var/lib/nfs/sm /var/lib/nfs/sm.bak /var/lib/nfs/v4recovery
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
echo '/guest/srv *(rw,sync,fsid=0,no_subtree_check,no_root_squash,insecure)' >/etc/exports
if [ -n "$GUEST_V3" ]; then
  rpcbind -i
  rm -f /run/rpcbind.sock
  rpc.statd
fi
nfsdcld && exportfs -ra && nfs-server start || die server
versions="-N 3 -u"
[ -z "$GUEST_V3" ] || versions=
rpc.mountd $versions 2>/run/mountd.log || die "mountd: $(cat /run/mountd.log)"
nfs-mount a && nfs-mount b || die mount
. /guest/command
"$@" </dev/null >/dev/ttyS0 2>&1 &
wait $!
echo $? >/guest/io/status
off
