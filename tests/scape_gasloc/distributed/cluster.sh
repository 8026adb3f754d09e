#!/bin/sh
# Process 1 of a small cluster: a login host with Slurm's controller, and two nodes. Started by cluster.py, in new namespaces.
#
#   cluster.sh FOLDER                 runs until its standard input ends; everything in the namespaces ends with it
#   cluster.sh FOLDER NODE COMMAND    what ssh does, for mpirun
set -eu
cd "$1"
if [ $# -gt 1 ]; then
    node=$2
    shift 2
    exec nsenter --target "$(cat "$node.pid")" --net --uts --mount sh -c "$*"
fi

cat >slurm.conf <<END
ClusterName=tests
SlurmctldHost=login
SlurmUser=root
AuthInfo=socket=$PWD/munge.socket,cred_expire=5
StateSaveLocation=$PWD/state
SlurmdSpoolDir=$PWD/spool-%n
SlurmctldPidFile=$PWD/slurmctld.pid
SlurmdPidFile=$PWD/slurmd-%n.pid
SlurmctldLogFile=$PWD/slurmctld.log
SlurmdLogFile=$PWD/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
ReturnToService=2
# The nodes claim what the jobs ask for.
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node[1-2] CPUs=72 Gres=gpu:1
PartitionName=all Nodes=ALL Default=YES State=UP
END
mknod gpu0 c 1 3 # a null device
echo "Name=gpu File=$PWD/gpu0" >gres.conf
printf '127.0.0.1 localhost\n10.201.0.100 login\n10.201.0.1 node1\n10.201.0.2 node2\n' >hosts
printf 'passwd: files\ngroup: files\nhosts: files\n' >nsswitch.conf
for file in hosts nsswitch.conf; do mount --bind $file /etc/$file; done

hostname login
ip link set lo up
ip link add switch up type bridge
ip address add 10.201.0.100/24 dev switch
mungekey --create --keyfile "$PWD/munge.key"
munged --force --key-file "$PWD/munge.key" --socket "$PWD/munge.socket" --pid-file "$PWD/munged.pid" \
    --log-file "$PWD/munged.log" --seed-file "$PWD/munge.seed"
mkdir state
slurmctld

for n in 1 2; do
    mkdir spool-node$n
    cat /proc/sys/kernel/random/uuid >boot_id$n # by which XLA tells hosts apart
    unshare --net --uts --mount sh -c "echo \$\$ >node$n.pid; exec sleep infinity" &
    until [ -s node$n.pid ]; do sleep 0.1; done
    ip link add port$n up master switch type veth peer name net0 netns "$(cat node$n.pid)"
    sh "$0" . node$n "set -e; hostname node$n; mount --bind '$PWD/boot_id$n' /proc/sys/kernel/random/boot_id
        ip link set lo up; ip link set net0 up; ip address add 10.201.0.$n/24 dev net0; slurmd"
done
until [ "$(sinfo --noheader --states idle --format %D)" = 2 ]; do sleep 0.2; done
echo ready
read -r _ || true
