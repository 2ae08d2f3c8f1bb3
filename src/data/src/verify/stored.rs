//! The levels that need only the storage nodes: presence and content.

use std::time::Instant;

use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::model::required;
use outrider_proto::rpc;
use outrider_repository::{OpenPoint, missing_records};
use outrider_terminal::CommandError;

use super::{Finding, Points, millis_since};
use crate::restore::stream::with_logs;
use crate::verify_storage::read_all;
use crate::which::PointArgs;

pub(super) async fn run(
    points: Points,
    content: bool,
    json: bool,
) -> Result<Vec<Finding>, CommandError> {
    let (operator, which) = points.open(None).await?;
    let (ids, mut findings) = newest(&operator, &which, which.request()).await?;
    for point_id in with_logs(&operator, ids).await? {
        let checked = Box::pin(check(&operator, &point_id, content, json)).await;
        // A check that could not run shows nothing about the point, and is not recorded.
        findings.push(checked.unwrap_or_else(|failure| Finding {
            point_id,
            ..Finding::unchecked(String::new(), &failure.sentence())
        }));
    }
    Ok(findings)
}

/// The ids of the points, and findings for VMs without one. A restore passes over damaged points; a
/// verification must not hide them.
pub(super) async fn newest(
    operator: &Operator,
    which: &PointArgs,
    request: api::BulkRestoreRequest,
) -> Result<(Vec<String>, Vec<Finding>), CommandError> {
    let (mut ids, mut without) = (which.point.clone(), Vec::new());
    if ids.is_empty() {
        for planned in operator.choose_points(&request).await? {
            let newest = match planned.vm.as_str() {
                _ if request.last_clean => planned.point,
                "" => None,
                vm => operator.last_point(vm).await?,
            };
            let why = planned.obstacles.first().map_or("it has no recovery point", String::as_str);
            match newest {
                Some(point) => ids.push(point.point_id),
                None => without.push(Finding::unchecked(planned.vm_name, why)),
            }
        }
    }
    Ok((ids, without))
}

async fn check(
    operator: &Operator,
    id: &str,
    content: bool,
    json: bool,
) -> Result<Finding, CommandError> {
    let began = Instant::now();
    let access = operator.read_access(id).await?;
    let point = required("ReadAccessReply", "point", access.point.as_ref())?;
    let damaged = match content {
        true => read_copies(operator, &point.point_id, json).await?,
        false => Some(api::RecoveryPoint::from(point)).filter(|point| !point.damage.is_empty()),
    };
    let failure = match damaged {
        // This is not a result, so it is not recorded as one.
        Some(point) if point.damage_unconfirmed => {
            return Err(CommandError::new(format!("{}; {}", point.damage, point.remedy)));
        }
        Some(point) => format!("{}; {}", point.damage, point.remedy),
        None => absent(operator, &access).await?,
    };
    let (point_id, took_ms) = (point.point_id.clone(), millis_since(began));
    let request = api::NewVerification {
        level: if content { api::StoredLevel::Content } else { api::StoredLevel::Presence },
        failure: failure.clone(),
        took_ms,
    };
    operator.call(api::point_calls::record_verification().of(&point_id), &request).await?;
    Ok(Finding { vm_name: point.vm_name.clone(), point_id, took_ms, failure })
}

/// Lets the storage nodes read a point. Returns it if they could not repair it.
async fn read_copies(
    operator: &Operator,
    id: &str,
    json: bool,
) -> Result<Option<api::RecoveryPoint>, CommandError> {
    let mut reply = read_all(operator, id.to_owned(), String::new(), json).await?;
    match reply.nodes.iter().find(|node| node.state != "done") {
        Some(api::NodeVerification { node, state, .. }) => Err(CommandError::new(format!(
            "storage node {node} is {state}; `outrider status` says what to do, then verify again"
        ))),
        None => Ok(reply.damaged_points.pop()),
    }
}

/// Describes what the storage nodes lack of a point. Empty if they have everything.
async fn absent(
    operator: &Operator,
    access: &rpc::ReadAccessReply,
) -> Result<String, CommandError> {
    let reading = OpenPoint::in_cluster(access, operator.identity())?;
    let missing = missing_records(&*reading.backend(), reading.manifest_id).await;
    reading.close().await;
    Ok(match missing? {
        0 => String::new(),
        missing => format!(
            "at least {missing} records are not on enough storage nodes; `outrider storage verify` repairs those that one node still has"
        ),
    })
}
