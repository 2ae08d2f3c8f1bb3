// The fields of a backup policy: of a group, or of one of its members.
import { ask, askToEdit } from "./api.js";
import { acceptsLoss, lossWarnings } from "./copy-loss.js";
import { dialog } from "./dialog.js";
import { check, choice, rebase, request, text } from "./form.js";
import { bytes } from "./format.js";
import { say } from "./parts.js";
import { quantity } from "./quantity.js";
import { t, word } from "./texts.js";
import "./texts/group-form.js";

const DAY = 86400000;
const LEVELS = ["crash", "file system", "application", "saved state"];
const SWITCHES = ["skip_page_files", "require_all_disks", "accept_incomplete", "truncate_logs", "no_quiesce", "allow_offline", "no_change_tracking"];
const CHUNK_SIZES = [16, 17, 18, 19, 20, 21, 22].map((bits) => 2 ** bits);

/** The minimum consistency comes first; the others are rarely changed. */
export function policyFields(/** @type {Api.BackupPolicy} */ policy) {
  const levels = LEVELS.map((level) => [level, word("level", level)]);
  const size = choice("policy.chunk_size", t("field.chunk_size"), policy.chunk_size ?? 0, [[0, t("policy.default")], ...CHUNK_SIZES.map((one) => [one, bytes(one)])]);
  // An empty field is 0, which a new group would leave out, and so take for the default.
  const days = (name, usual) => ({ ...quantity(`policy.${name}`, t(`field.${name}`), policy[name] ?? usual * DAY, { unit: "d" }), hasDefault: true });
  return [
    choice("policy.minimum", t("minimum"), policy.minimum, levels, { hint: t("hint.minimum") }),
    choice("policy.wanted", t("field.wanted"), policy.wanted ?? "application", levels),
    ...SWITCHES.map((one) => check(`policy.${one}`, t(`field.${one}`), policy[one])),
    { ...check("policy.keep_guardians", t("field.keep_guardians"), policy.keep_guardians ?? true), hasDefault: true },
    check("policy.skip_secrets", t("field.skip_secrets"), policy.skip_secrets),
    text("policy.before_command", t("field.before"), policy.before_command, { hint: t("hint.command") }),
    check("policy.before_must_succeed", t("field.before_must_succeed"), policy.before_must_succeed),
    text("policy.after_command", t("field.after"), policy.after_command),
    choice("policy.checkpoints", t("field.checkpoints"), policy.checkpoints, ["tree", "flat"].map((one) => [one, word("checkpoints", one)])),
    quantity("policy.checkpoint_space", t("field.checkpoint_space"), policy.checkpoint_space, { unit: "GiB" }),
    days("compare_within_ms", 30),
    days("check_within_ms", 7),
    { ...size, first: String(policy.chunk_size ?? 0), read: () => Number(size.read()) },
  ];
}

export async function editVmPolicy(/** @type {Api.Vm} */ { vm, name, group_id: id }) {
  let stored = await askToEdit(`/groups/${id}`);
  const ownPolicy = () => stored.group.own_policies.find((one) => one.vm === vm)?.policy;
  const storedFields = () => policyFields(ownPolicy() ?? stored.group.policy);
  const fields = storedFields();
  const reset = check("reset", t("policy.reset"));

  const save = async () => {
    const changes = reset.read() ? {} : request(fields, false);
    if (!reset.read() && !changes.policy) return false;

    const settings = { only_for: vm, ...changes };
    const plan = await ask("POST", "/groups/preview", { ...settings, group: id });
    if (!(await acceptsLoss(lossWarnings(plan.copy_loss)))) throw new Error(t("policy.notSaved"));
    return ask("PATCH", `/groups/${id}`, settings, stored, plan);
  };
  const submit = () =>
    save().catch(async (error) => {
      if (error.isOutdated) {
        stored = await askToEdit(`/groups/${id}`);
        rebase(fields, storedFields());
      }
      throw error;
    });

  const content = [ownPolicy() && reset.element, fields.map((one) => one.element)];
  if (await dialog({ title: `${t("policy.ofVm")}: ${name}`, text: t("policy.ofVmNote", { group: stored.group.name }), content, yes: t("save"), submit })) say(t("policy.saved"));
}
