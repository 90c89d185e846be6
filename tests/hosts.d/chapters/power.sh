# The control of all chapters that cut power: a host loses what it has not synced, on each disk, and all of its network's state.

. tests/hosts.d/library.sh

export loop_devices=1
folders=(/etc /var /mnt)

second_disk() {
    on h1 sh -ec 'fallocate --length 32M /var/disk; mkfs.ext4 -q /var/disk; echo "/var/disk /mnt ext4 loop" >>/etc/fstab; mount /mnt' &&
        synced h1
}

write_files() { # write_files TEXT
    on h1 sh -ec 'for folder; do echo $0 >$folder/synced-$0; sync $folder/synced-$0; done
        for folder; do echo $0 >$folder/unsynced-$0; done' "$1" "${folders[@]}"
}

files_with() { on h1 sh -c 'for folder; do grep -lsx $0 $folder/*synced-$0; done' "$1" "${folders[@]}" | xargs; } # files_with TEXT

change_network() {
    on h1 sh -ec 'ip link add marker type bridge; ip route add 10.77.0.0/24 dev eth0; ip rule add from 10.77.0.1 table 77
        nft add table ip marker' && [ "$(network_changes)" = 4 ]
}

network_changes() { on h1 sh -ec 'ip -oneline link; ip route; ip rule; nft list tables' | grep -c 'marker\|10\.77\.'; }

loses_cache() { # loses_cache lose_power|crash
    change_network && write_files "$1" && "$1" h1 && boot h1 &&
        [ "$(files_with "$1" | tee /dev/stderr)" = "${folders[*]/%//synced-$1}" ] && [ "$(network_changes)" = 0 ]
}

keeps_files() {
    change_network && write_files reboot && reboot_host h1 && [ "$(files_with reboot | wc -w)" = 6 ] && [ "$(network_changes)" = 0 ]
}

hosts h1
step "a second disk" second_disk
step "a power cut keeps only synced files, and no route or rule" loses_cache lose_power
step "so does a crash" loses_cache crash
step "a reboot keeps all files, and no route or rule" keeps_files
