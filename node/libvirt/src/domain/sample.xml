<domain type='kvm' id='7' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>web</name>
  <uuid>d113fd7c-8cef-4905-ab24-072c854d88cc</uuid>
  <genid>43dc0cf8-809b-4adb-9bea-a9abb5f3d90e</genid>
  <metadata>
    <app:owner xmlns:app="http://example.org/app">shop</app:owner>
  </metadata>
  <memory unit='KiB'>131072</memory>
  <sysinfo type='smbios'>
    <system>
      <entry name='uuid'>d113fd7c-8cef-4905-ab24-072c854d88cc</entry>
    </system>
  </sysinfo>
  <os>
    <type arch='x86_64' machine='pc-q35-7.2'>hvm</type>
    <loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>
    <nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'>/var/lib/libvirt/qemu/nvram/web_VARS.fd</nvram>
  </os>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2' discard='unmap'/>
      <source file='/images/web.qcow2' index='3'/>
      <backingStore type='file' index='4'>
        <format type='raw'/>
        <source file='/images/base.raw'/>
        <backingStore/>
      </backingStore>
      <target dev='vda' bus='virtio'/>
      <alias name='virtio-disk0'/>
    </disk>
    <disk type='volume' device='disk'>
      <driver name='qemu' type='raw'/>
      <source pool='lvm' volume='data'/>
      <target dev='vdab' bus='virtio'/>
    </disk>
    <disk type='network' device='disk'>
      <driver name='qemu' type='raw'/>
      <auth username='admin'>
        <secret type='ceph' usage='pool'/>
      </auth>
      <source protocol='rbd' name='pool/logs'/>
      <target dev='sdc' bus='scsi'/>
      <address type='drive' controller='0' bus='0' target='0' unit='2'/>
    </disk>
    <disk type='block' device='disk'>
      <source dev='/dev/quorum'/>
      <target dev='vdd' bus='virtio'/>
      <shareable/>
      <alias name='ua-quorum'/>
    </disk>
    <disk type='file' device='cdrom'>
      <source file='/images/install.iso'/>
      <target dev='sda' bus='sata'/>
      <readonly/>
    </disk>
    <filesystem type='mount'>
      <source dir='/srv/share'/>
      <target dir='share'/>
    </filesystem>
    <interface type='network'>
      <mac address='52:54:00:60:10:a6'/>
      <source network='dmz' portid='f1fbe373-1625-44fb-a77d-d2c03bdd2d76' bridge='virbr1'/>
      <target dev='web0'/>
      <model type='virtio'/>
    </interface>
    <serial type='file'>
      <source path='/var/log/web.console'/>
      <target port='0'/>
    </serial>
    <serial type='tcp'>
      <source mode='bind' host='127.0.0.1' service='4555'/>
      <target port='1'/>
    </serial>
    <channel type='unix'>
      <source mode='bind' path='/var/lib/libvirt/qemu/channel/target/domain-7-web/org.qemu.guest_agent.0'/>
      <target type='virtio' name='org.qemu.guest_agent.0' state='connected'/>
    </channel>
    <tpm model='tpm-crb'>
      <backend type='emulator' version='2.0'/>
    </tpm>
    <graphics type='vnc' port='5911' autoport='no'/>
    <hostdev mode='subsystem' type='pci'>
      <source>
        <address bus='0x06' slot='0x02' function='0x0'/>
      </source>
    </hostdev>
    <vsock model='virtio'>
      <cid auto='no' address='33'/>
    </vsock>
  </devices>
  <qemu:commandline>
    <qemu:arg value='-chardev'/>
    <qemu:arg value='socket,id=outrider,path=/var/lib/outrider/vms/web.qmp,server=on,wait=off'/>
  </qemu:commandline>
</domain>
