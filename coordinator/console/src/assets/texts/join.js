// Adding hosts and storage nodes.

import { addTexts } from "../texts.js";

addTexts({
  "join.addHost": ["Add a host", "Host hinzufügen", "添加主机"],
  "join.addGuest": ["Add a guest", "Gast hinzufügen", "添加来宾"],
  "join.guestText": ["A guest is an agent in a VM or on a physical server. It is trusted only with its own backups.", "Ein Gast ist ein Agent in einer VM oder auf einem physischen Server. Er hat nur Zugriff auf seine eigenen Sicherungen.", "来宾是虚拟机或物理服务器中的代理，只能访问自己的备份。"],
  "join.guestVm": ["VM that it runs in, if any", "VM, in der er läuft, falls vorhanden", "所在的虚拟机（如有）"],
  "join.addNode": ["Add a storage node", "Speicherknoten hinzufügen", "添加存储节点"],
  "join.hostText": ["Copy the program outrider to the host. You get one line to paste there, which installs the agent as a service. In a cluster, every host needs it.", "Kopieren Sie das Programm outrider auf den Host. Sie erhalten eine Zeile zum Einfügen, die den Agenten als Dienst installiert. In einem Cluster braucht ihn jeder Host.", "将 outrider 程序复制到主机。您将得到一行命令，粘贴后即可把代理安装为服务。集群中的每台主机都需要安装。"],
  "join.nodeText": ["Install Outrider's package on the machine. You get one line to paste there. The new node keeps no data until you rebalance.", "Installieren Sie das Outrider-Paket auf dem Rechner. Sie erhalten eine Zeile zum Einfügen. Der neue Knoten erhält erst Daten, wenn Sie neu verteilen.", "在机器上安装 Outrider 软件包。您将得到一行可粘贴的命令。重新均衡之前，新节点不保存数据。"],
  "join.uses": ["Number of machines that may use the line", "Zahl der Rechner, die die Zeile verwenden dürfen", "可使用该命令的机器数量"],
  "join.realm": ["Cluster name (libvirt and QEMU only)", "Name des Clusters (nur libvirt und QEMU)", "集群名称（仅限 libvirt 和 QEMU）"],
  "join.realmHint": ["The same name for all hosts between which VMs migrate: letters, digits, dots and hyphens. Hyper-V hosts find their cluster.", "Derselbe Name für alle Hosts, zwischen denen VMs migrieren: Buchstaben, Ziffern, Punkte und Bindestriche. Hyper-V-Hosts finden ihren Cluster selbst.", "虚拟机可在其间迁移的所有主机使用同一名称：字母、数字、点和连字符。Hyper-V 主机会自行找到集群。"],
  "join.createLine": ["Create the line", "Zeile erzeugen", "生成命令"],
  "join.onHost": ["Paste this on the host, as Administrator or root:", "Fügen Sie dies auf dem Host ein, als Administrator oder root:", "以管理员或 root 身份在主机上粘贴："],
  "join.onLinux": ["On Linux, as root:", "Unter Linux, als root:", "在 Linux 上，以 root 身份："],
  "join.onWindows": ["On Windows, in an administrator's PowerShell:", "Unter Windows, in einer PowerShell als Administrator:", "在 Windows 上，于管理员 PowerShell 中："],
  "join.secret": ["Treat the line as a password. It is not shown again, and expires", "Behandeln Sie die Zeile wie ein Passwort. Sie wird nicht erneut angezeigt und verfällt", "请像对待密码一样保管此命令。它不会再次显示，过期时间："],
  "join.waiting": ["Waiting for {n} {n|machine|machines}", "Warte auf {n} Rechner", "正在等待 {n} 台机器"],
  "join.starting": ["{name} has joined, and is starting", "{name} ist beigetreten und startet", "{name} 已加入，正在启动"],
  "join.hostThere": ["{name} is connected, with {n} {n|virtual machine|virtual machines}", "{name} ist verbunden, mit {n} {n|virtuellen Maschine|virtuellen Maschinen}", "{name} 已连接，有 {n} 台虚拟机"],
  "join.nodeThere": ["{name} is connected", "{name} ist verbunden", "{name} 已连接"],
  "join.replace": ["Replace {name}", "{name} ersetzen", "替换 {name}"],
  "join.replaceText": ["For a new or reinstalled machine that takes the name {name}. Once it has joined, the certificate of the present one is refused.", "Für einen neuen oder neu installierten Rechner, der den Namen {name} übernimmt. Sobald er beigetreten ist, wird das Zertifikat des bisherigen abgewiesen.", "用于接替名称 {name} 的新机器或重装的机器。它加入后，现有机器的证书将被拒绝。"],
  "join.tokens": ["Open join tokens", "Offene Beitrittstoken", "有效的加入令牌"],
  "join.token": ["Token", "Token", "令牌"],
  "join.used": ["Used", "Verwendet", "已使用"],
  "join.createdBy": ["Created by", "Erzeugt von", "创建者"],
  "join.expires": ["Expires", "Verfällt", "过期时间"],
  "join.revoke": ["Revoke", "Widerrufen", "撤销"],
  "join.revoked": ["No machine can join with this token any more.", "Mit diesem Token kann kein Rechner mehr beitreten.", "任何机器都无法再用此令牌加入。"],
});
