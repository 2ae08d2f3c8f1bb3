// The texts of the file browser.

import { addTexts } from "../texts.js";

addTexts({
  "files.ontoHost": ["Restore onto a host", "Auf einen Host wiederherstellen", "恢复到主机"],
  "files.hostFolder": ["Folder on the host", "Ordner auf dem Host", "主机上的文件夹"],
  filesOf: ["Files of {vm}", "Dateien von {vm}", "{vm} 的文件"],
  volumes: ["Volumes", "Volumes", "卷"],
  volume: ["Volume", "Volume", "卷"],
  volumeOf: ["Disk {disk}, volume {volume}", "Datenträger {disk}, Volume {volume}", "磁盘 {disk}，卷 {volume}"],
  noVolumes: ["No disk of this recovery point has a volume that is known", "Kein Datenträger dieses Wiederherstellungspunkts hat ein bekanntes Volume", "此恢复点的磁盘上没有可识别的卷"],
  content: ["Content", "Inhalt", "内容"],
  changed: ["Changed", "Geändert", "修改时间"],
  intoVm: ["Restore into VM", "In die VM zurückholen", "恢复到虚拟机中"],
  intoVmText: ["{path} is copied into a new folder below this one. Nothing is replaced. The copy gets the access rights of that folder.", "{path} wird in einen neuen Ordner unterhalb dieses Ordners kopiert. Nichts wird ersetzt. Die Kopie erhält die Zugriffsrechte dieses Ordners.", "{path} 将复制到此文件夹下的新文件夹中，不会替换任何文件。副本将继承该文件夹的访问权限。"],
  intoVmFolder: ["Folder in the VM", "Ordner in der VM", "虚拟机中的文件夹"],
  intoVmStart: ["Copy", "Kopieren", "复制"],
  find: ["Find", "Suchen", "查找"],
  searchFiles: ["Search by name, here and below", "Nach Namen suchen, hier und darunter", "按名称搜索此处及下级"],
  nothingFound: ["No file or folder has such a name.", "Keine Datei und kein Ordner heißt so.", "没有匹配的文件或文件夹。"],
  emptyFolder: ["The folder is empty.", "Der Ordner ist leer.", "文件夹为空。"],
  moreEntries: ["The first {shown} of {n} are listed. Search by name for others.", "Die ersten {shown} von {n} stehen hier. Suchen Sie andere nach Namen.", "仅列出 {n} 项中的前 {shown} 项。其他请按名称搜索。"],
  searchEnded: ["The search ended before it had seen everything. Open a folder and search there.", "Die Suche endete, bevor sie alles gesehen hatte. Öffnen Sie einen Ordner und suchen Sie dort.", "搜索在查完之前已结束。请打开某个文件夹后再搜索。"],
  searchTroubles: ["{n} folders could not be searched", "{n} Ordner ließen sich nicht durchsuchen", "{n} 个文件夹无法搜索"],
  "files.versions": ["Versions", "Versionen", "版本"],
  "files.versionsOf": ["Versions of {path}", "Versionen von {path}", "{path} 的版本"],
  "files.inPoints": ["Recovery point", "Wiederherstellungspunkt", "恢复点"],
  "files.sameSince": ["the same in {n} points since {time}", "gleich in {n} Punkten seit {time}", "自 {time} 起的 {n} 个恢复点中相同"],
  "files.absent": ["no such file", "keine solche Datei", "无此文件"],
  "files.notHashed": ["compared by size and time", "nach Größe und Zeit verglichen", "按大小和时间比较"],
  "files.guestFolders": ["C:\\Restored or /root", "C:\\Restored oder /root", "C:\\Restored 或 /root"],
});
