// Restores of one VM or one of its disks: the newest good point is chosen, and the plan comes before the first byte.

import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { me, pageTitle, unusualChange } from "../parts.js";
import { defaultPoint, loadPoints, pointSelect } from "../point-choice.js";
import { restoreTabs } from "../point-parts.js";
import { mayRollBack, rollbackButton } from "../remedies.js";
import { diskForm } from "../restore-disk.js";
import { pointDoubt } from "../restore-risks.js";
import { vmForm } from "../restore-vm.js";
import { address, currentRoute, definePage, remember } from "../routes.js";
import { t } from "../texts.js";
import "../texts/restore.js";

export const restore = definePage("restore", {
  async load({ vm }) {
    const [found, hosts] = await Promise.all([loadPoints(vm), ask("GET", "/hosts")]);
    // A way back comes last, so that it is never chosen by default.
    return { ...found, ...hosts, points: [...found.points, ...(found.ways_back ?? [])] };
  },
  render(data, parameters) {
    const { vm, points } = data;
    const wanted = parameters.vm;
    const name = vm?.name ?? points[0]?.vm_name ?? wanted;
    const title = pageTitle(t("restoreTitle", { vm: name }));
    if (points.length === 0) return [title, h("p", null, t("noPoints"))];

    // The hints about a lost stream lead here, too.
    if (!points[0].actions.includes("restore_disk")) {
      location.replace(address("vm", { vm: wanted }));
      return title;
    }

    const mode = points.some((one) => one.actions.includes("restore_vm")) ? parameters.mode : "disk";
    let chosen = parameters.point || defaultPoint(data);
    const point = pointSelect(points, chosen, data.lastClean);
    const kinds = h("div");
    const keepPoint = () => {
      // A point that no longer exists has no value, and stays in the address.
      chosen = point.value || chosen;
      remember(parameters, { point: chosen });
      fill(kinds, restoreTabs(wanted, mode, chosen, points));
    };
    point.addEventListener("input", keepPoint);
    keepPoint();

    const subject = { ...data, name, point, lost: !vm || vm.condition === "gone" };
    return [
      title,
      vm?.standby_host && !me.scoped && standbyHint(vm),
      mode === "" && mayRollBack(vm) && h("p", null, t("rollback.first"), " ", rollbackButton(wanted, () => currentRoute().parameters.point)),
      kinds,
      vm?.unusual_change && unusualChange(vm.unusual_change),
      pointDoubt(data),
      mode === "disk" ? diskForm(subject, parameters) : vmForm(subject, parameters),
    ];
  },
});

function standbyHint(/** @type {Api.Vm} */ vm) {
  const text = vm.is_failed_over ? t("restore.failedOver") : t("restore.hasStandby", { host: vm.standby_host });
  return h("p", null, text, " ", h("a", { href: address("standbys") }, t("standbys")));
}
