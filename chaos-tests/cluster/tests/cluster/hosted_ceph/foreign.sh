# Sets up a Ceph with default timers, without Drover. All machines run `add_monitor`, node1 first, and then `add_osd`.
fsid=d407e400-0000-4000-8000-000000000001
name=$(hostname)
cd /mnt/shared

add_monitor() {
  cat > /etc/ceph/ceph.conf << END
[global]
fsid = $fsid
mon_host = [v2:10.0.0.1:3300] [v2:10.0.0.2:3300] [v2:10.0.0.3:3300]
public_network = 10.0.0.0/24
ms_bind_msgr1 = false
auth_allow_insecure_global_id_reclaim = false
mon_data_avail_crit = 1
osd_pool_default_pg_autoscale_mode = off
osd_class_dir = /usr/lib/x86_64-linux-gnu/rados-classes
mgr_module_path = /var/lib/ceph/tmp
END
  if [ "$name" = node1 ]; then
    ceph-authtool -C user.keyring -g -n client.vms --cap mon 'profile rbd' --cap osd 'profile rbd'
    cp user.keyring keyring
    for entity in mon. client.admin mgr.node1; do
      ceph-authtool keyring -g -n $entity --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
    done
    monmaptool --create --fsid $fsid monmap
    for n in 1 2 3; do monmaptool --addv node$n "[v2:10.0.0.$n:3300]" monmap; done
    install -D -o ceph keyring /var/lib/ceph/mgr/ceph-node1/keyring
  fi
  install -m 600 keyring /etc/ceph/ceph.client.admin.keyring
  install -m 600 -o drover user.keyring /etc/ceph/vms.keyring
  ceph-mon --id "$name" --mkfs --monmap monmap --keyring keyring --log-file=
  chown -R ceph: /var/lib/ceph/mon
  systemctl enable --now "ceph-mon@$name"
}

add_osd() {
  if [ "$name" = node1 ]; then systemctl enable --now ceph-mgr@node1; fi
  id=$((${name#node} - 1)) uuid=$(cat /proc/sys/kernel/random/uuid) key=$(ceph-authtool --gen-print-key)
  folder=/var/lib/ceph/osd/ceph-$id
  echo "{\"cephx_secret\": \"$key\"}" | ceph osd new "$uuid" $id -i -
  mkdir $folder
  printf '[osd.%s]\nkey = %s\n' $id "$key" > $folder/keyring
  ln -s /dev/nvme1n1 $folder/block
  chown ceph: $folder $folder/*
  ceph-osd --id $id --mkfs --osd-uuid "$uuid" --no-mon-config --setuser ceph --setgroup ceph
  systemctl start ceph-osd@$id
}
