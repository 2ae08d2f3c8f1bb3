//! The rules for cluster roles: all stay as they are, with restored VMs for their predecessors.

use super::{Outcome, differences};
use crate::ViolationKind::RoleChanged;
use crate::{RolePlan, Violation, World};

pub(super) fn check(before: &World, after: &World, outcomes: &[Outcome]) -> Vec<Violation> {
    let mut expected_roles = before.roles.clone();
    let mut found_roles = after.roles.clone();
    let mut details = Vec::new();

    for outcome in outcomes.iter().filter(|outcome| outcome.restore.plan.role != RolePlan::None) {
        let Some(restored) = outcome.restored else { continue };

        let former_role = outcome.predecessor().and_then(|predecessor| {
            let mut roles = expected_roles.values_mut();
            let role = roles.find(|role| role.vms.contains(&predecessor.guid))?;
            role.vms.remove(&predecessor.guid);
            Some(role)
        });
        if let Some(role) = former_role {
            role.vms.insert(restored.guid.clone());
            continue;
        }

        let new_role = after.roles.iter().find(|(name, role)| {
            !before.roles.contains_key(*name) && role.vms.iter().eq([&restored.guid])
        });
        if let Some((name, _)) = new_role {
            found_roles.remove(name);
        } else {
            details.push(format!("{} has no role of its own", restored.name));
        }
    }

    for (name, expected) in expected_roles {
        let Some(found) = found_roles.remove(&name) else {
            details.push(format!("the role {name} is gone"));
            continue;
        };

        if found.vms != expected.vms {
            details.push(format!("the role {name} has {:?}, not {:?}", found.vms, expected.vms));
        }
        for (_, change) in differences(&expected.properties, &found.properties) {
            details.push(format!("the role {name}: {change}"));
        }
    }

    for name in found_roles.keys() {
        details.push(format!("the role {name} has appeared"));
    }
    details.into_iter().map(|detail| RoleChanged.with(detail)).collect()
}
