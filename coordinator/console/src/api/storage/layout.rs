//! The layout: adding, draining, replacing and removing storage nodes.

use outrider_api::general::Empty;
use outrider_api::layout::{
    ApplyLayoutRequest, DrainRequest, NodeCapacityRequest, NodeZoneRequest, RemoveNodeRequest,
    ReplaceNodeRequest, StorageLayout,
};
use outrider_proto::rpc::storage_layout_server::StorageLayout as _;
use outrider_proto::rpc::{self, ChangeLayoutRequest, LayoutAction};
use outrider_settings::role::UserRole::Viewer;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    let changes = [
        Route::post(
            "/storage/layout/plan",
            "what applying the layout would move; changes nothing",
            plan,
        ),
        Route::post(
            "/storage/layout/apply",
            "rebalance data across all storage nodes, new ones included",
            apply,
        )
        .example(r#"{"copies": 3}"#),
        Route::post(
            "/storage/nodes/{node}/drain",
            "move all replicas off a storage node, or cancel that",
            drain,
        )
        .example("{}"),
        Route::post(
            "/storage/nodes/{node}/replace",
            "let a new storage node take the place of this one",
            replace,
        ),
        Route::post(
            "/storage/nodes/{node}/capacity",
            "set a storage node's capacity for the next layout",
            set_capacity,
        ),
        Route::post(
            "/storage/nodes/{node}/zone",
            "set a storage node's zone (failure domain) for the next layout",
            set_zone,
        ),
        Route::delete("/storage/nodes/{node}", "remove a drained or lost storage node", remove),
    ];
    let show = Route::get(
        "/storage/layout",
        "which storage nodes keep each placement group, and what is moving",
        show,
    );
    let mut routes = vec![show.role(Viewer).leader_only().grpc(&["StorageLayout.ShowLayout"])];
    routes.extend(changes.map(|route| route.grpc(&["StorageLayout.ChangeLayout"])));
    let accept = Route::post(
        "/storage/nodes/{node}/accept-empty",
        "let a storage node whose disk was replaced or lost continue with an empty data folder",
        accept_empty,
    );
    routes.push(accept.grpc(&["StorageLayout.AcceptEmptyNode"]));
    routes
}

async fn show(call: Call) -> ApiResult<StorageLayout> {
    Ok(call.operator().show_layout(call.request(rpc::ShowLayoutRequest {})).await?.get_ref().into())
}

async fn plan(call: Call, request: ApplyLayoutRequest) -> ApiResult<StorageLayout> {
    change(&call, ChangeLayoutRequest { dry_run: true, ..request.into() }).await
}

async fn apply(call: Call, request: ApplyLayoutRequest) -> ApiResult<StorageLayout> {
    change(&call, request.into()).await
}

async fn drain(call: Call, DrainRequest { cancel }: DrainRequest) -> ApiResult<StorageLayout> {
    change(&call, for_node(&call, if cancel { LayoutAction::Keep } else { LayoutAction::Drain }))
        .await
}

async fn replace(
    call: Call,
    ReplaceNodeRequest { new }: ReplaceNodeRequest,
) -> ApiResult<StorageLayout> {
    change(&call, ChangeLayoutRequest { other: new, ..for_node(&call, LayoutAction::Replace) })
        .await
}

async fn set_capacity(
    call: Call,
    NodeCapacityRequest { capacity_bytes }: NodeCapacityRequest,
) -> ApiResult<StorageLayout> {
    change(
        &call,
        ChangeLayoutRequest { capacity_bytes, ..for_node(&call, LayoutAction::SetCapacity) },
    )
    .await
}

async fn set_zone(
    call: Call,
    NodeZoneRequest { zone }: NodeZoneRequest,
) -> ApiResult<StorageLayout> {
    change(&call, ChangeLayoutRequest { zone, ..for_node(&call, LayoutAction::SetZone) }).await
}

async fn remove(
    call: Call,
    RemoveNodeRequest { force, lose_data }: RemoveNodeRequest,
) -> ApiResult<StorageLayout> {
    if lose_data && !force {
        return Err(ApiError::bad_request("`lose_data` needs `force`"));
    }
    change(&call, ChangeLayoutRequest { force, lose_data, ..for_node(&call, LayoutAction::Remove) })
        .await
}

async fn accept_empty(call: Call, _: Empty) -> ApiResult<StorageLayout> {
    let request = rpc::AcceptEmptyNodeRequest { node: call.parameter("node") };
    Ok(call.operator().accept_empty_node(call.request(request)).await?.get_ref().into())
}

fn for_node(call: &Call, action: LayoutAction) -> ChangeLayoutRequest {
    ChangeLayoutRequest {
        action: action.into(),
        node: call.parameter("node"),
        ..Default::default()
    }
}

async fn change(call: &Call, request: ChangeLayoutRequest) -> ApiResult<StorageLayout> {
    Ok(call.operator().change_layout(call.request(request)).await?.get_ref().into())
}
