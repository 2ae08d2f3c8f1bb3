//! The words for changes of the layout and of off-site targets.

use outrider_state::State;
use outrider_state::offsite::{CopyUpdate, OffsiteChange, TargetChange};
use outrider_state::storage::desired_layout::LayoutChange;

use super::{Wording, names};

pub(super) fn layout(change: &LayoutChange) -> Wording {
    use LayoutChange::*;

    match change {
        Apply { copies: None } => ("apply layout", String::new()),
        Apply { copies: Some((replicas, durable)) } => {
            ("apply layout", format!("{replicas} replicas, {durable} durable"))
        }
        Drain { node, leaving: true } => ("drain storage node", node.clone()),
        Drain { node, leaving: false } => ("keep storage node", node.clone()),
        Replace { node, by } => ("replace storage node", format!("{node} by {by}")),
        Remove { node, lose_data: true, .. } => {
            ("remove storage node", format!("{node}, by force, losing the data that only it has"))
        }
        Remove { node, force: true, .. } => ("remove storage node", format!("{node}, by force")),
        Remove { node, .. } => ("remove storage node", node.clone()),
        SetCapacity { node, .. } => ("set capacity", node.clone()),
        SetZone { node, zone } => ("set zone", format!("{node} to {zone}")),
        Away { node, .. } => ("record state of storage node", node.clone()),
        Set(_) | Overtake { .. } => ("change layout", String::new()),
    }
}

pub(super) fn offsite(state: &State, change: &OffsiteChange) -> Wording {
    use TargetChange::*;
    let target = state.offsite.targets.get(&change.target);
    let former_name = || state.offsite.histories.get(&change.target).map(|past| &past.name);
    let name = target.map(|it| &it.settings.name).or_else(former_name).cloned().unwrap_or_default();
    let point_name = |id| names::point(state, id);

    match &change.change {
        Set { settings, repositories } => {
            let Some(target) = target else {
                return ("add target", format!("{} ({})", settings.name, settings.url));
            };
            let forgotten = target.repositories.keys().filter(|it| !repositories.contains(*it));
            let labels = forgotten.map(|it| target.disk_label(it)).filter(|it| !it.is_empty());
            let remarks: String = labels.map(|label| format!(", without disk {label}")).collect();
            ("change target", name + &remarks)
        }
        Remove => ("remove target", name),
        SetPolicy { name: policy, settings, .. } => {
            ("set copy policy", format!("{policy} to {name}, keeping {}", settings.keep))
        }
        RemovePolicy { name } => ("remove copy policy", name.clone()),
        RunPolicy { name, .. } => ("run copy policy", name.clone()),
        Request { maintenance: true, .. } => ("maintain target", name),
        Request { .. } => ("verify target", name),
        DeleteCopies { points } => {
            let points = names::list(points.iter().map(point_name));
            ("delete off-site copy", format!("{points} on {name}"))
        }
        Retrieve { point } => {
            ("retrieve recovery point", format!("{} from {name}", point_name(point)))
        }
        ConfirmStop { vms } => {
            let vms = names::list(vms.iter().map(|vm| names::vm(state, vm)));
            ("confirm stopped off-site copies", format!("{vms} to {name}"))
        }
        Update { repository, update: CopyUpdate::Enrolled { label, .. } } => match label.as_str() {
            "" => ("accept local folder", name),
            label => ("enroll disk", format!("{label} ({repository}) for {name}")),
        },
        Queue { .. }
        | GiveUp { .. }
        | Update { .. }
        | Maintained { .. }
        | Verified { .. }
        | Retrieved { .. }
        | Served { .. }
        | Used(_) => ("update target", name),
    }
}
