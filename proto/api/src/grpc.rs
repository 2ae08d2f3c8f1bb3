//! The gRPC calls of operators that were released. The list is closed: a new call is declared with
//! `calls!`, and the command line reaches it on the same port.

use bytes::{Buf, BufMut, Bytes};
pub use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Calls a macro with the unary calls: `Method = operation(Request) -> Reply`. The coordinator's
/// adapter and the client's methods are generated from it.
///
/// `Retry`: the call reads or is idempotent. `Once`: a repetition would carry it out twice, or be
/// refused although the call has succeeded.
#[macro_export]
macro_rules! grpc_calls {
    ($generate:ident) => {
        $generate! {
            Operator {
                Status = member_status(StatusRequest) -> StatusReply, Retry;
                ListHosts = list_hosts(ListHostsRequest) -> ListHostsReply, Retry;
                ListVms = list_vms(ListVmsRequest) -> ListVmsReply, Retry;
                SettleVm = settle_vm(SettleVmRequest) -> Vm, Retry;
                StartVm = start_vm(StartVmRequest) -> StartVmReply, Once;
                ReleaseVm = release_vm(ReleaseVmRequest) -> Vm, Once;
                ExcludeDisk = exclude_disk(ExcludeDiskRequest) -> Vm, Retry;
                ConfirmGuardians = confirm_guardians(ConfirmGuardiansRequest) -> Vm, Retry;
                PauseVm = pause_vm(PauseVmRequest) -> Vm, Retry;
                LimitHost = limit_host(LimitHostRequest) -> Host, Retry;
                CreateGroup = create_plain_group(CreateGroupRequest) -> Group, Once;
                EditGroup = edit_group(EditGroupRequest) -> Group, Retry;
                ListGroups = list_groups(ListGroupsRequest) -> ListGroupsReply, Retry;
                RunBackup = back_up(RunBackupRequest) -> RunBackupReply, Once;
                ListJobs = list_jobs(ListJobsRequest) -> ListJobsReply, Retry;
                CancelJob = cancel_job(CancelJobRequest) -> Job, Retry;
                ListPoints = list_points(ListPointsRequest) -> ListPointsReply, Retry;
                Restore = restore(RestoreRequest) -> Job, Once, waits_for_hosts: |_| true;
                ReadAccess = grant_access(ReadAccessRequest) -> ReadAccessReply, Retry;
                CreateJoinToken = create_join_token(CreateJoinTokenRequest) -> JoinToken, Retry;
                ListJoinTokens = list_join_tokens(ListJoinTokensRequest)
                    -> ListJoinTokensReply, Retry;
                RevokeJoinToken = revoke_join_token(RevokeJoinTokenRequest) -> JoinToken, Retry;
                ConfirmRecovery = confirm_recovery(ConfirmRecoveryRequest)
                    -> ConfirmRecoveryReply, Retry;
                ListOrphans = list_orphans(ListOrphansRequest) -> ListOrphansReply, Retry;
                RetireHost = retire_host(RetireHostRequest) -> RetireHostReply, Retry;
                ForgetHost = forget_host(ForgetHostRequest) -> ForgetHostReply, Once;
                ListCoordinators = list_coordinators(ListCoordinatorsRequest)
                    -> ListCoordinatorsReply, Retry;
                AddCoordinator = add_coordinator(AddCoordinatorRequest)
                    -> AddCoordinatorReply, Retry;
                RemoveCoordinator = remove_coordinator(RemoveCoordinatorRequest)
                    -> RemoveCoordinatorReply, Retry;
                TransferLeader = transfer_leader(TransferLeaderRequest)
                    -> TransferLeaderReply, Once;
            }
            Groups {
                ChangeGroup = change_group(ChangeGroupRequest) -> ChangeGroupReply, Once;
                ForgetVm = forget_vm(ForgetVmRequest) -> ForgetVmReply, Once;
                InheritVm = inherit_vm(InheritVmRequest) -> InheritVmReply, Once;
            }
            Retention {
                DeletePoints = delete_points(PointsRequest) -> KeptPoints, Once;
                UndeletePoints = undelete_points(PointsRequest) -> KeptPoints, Once;
                HoldPoints = hold_points(PointsRequest) -> KeptPoints, Retry;
                ReleasePoints = release_points(PointsRequest) -> KeptPoints, Retry;
                LockPoints = lock_points(PointsRequest) -> KeptPoints, Retry;
                ListDeletedPoints = list_deleted_points(ListDeletedPointsRequest)
                    -> KeptPoints, Retry;
                ExplainRetention = explain_retention(ExplainRetentionRequest) -> KeptPoints, Retry;
                SetRetention = set_retention(SetRetentionRequest) -> GroupRetention, Retry;
                AcceptRetention = accept_retention(AcceptRetentionRequest) -> GroupRetention, Retry;
                ConfirmClock = confirm_clock(ConfirmClockRequest) -> ConfirmClockReply, Retry;
                ListRetention = list_retention(ListRetentionRequest) -> ListRetentionReply, Retry;
                ClearUnusualChange = clear_unusual_change(ClearUnusualChangeRequest)
                    -> KeptPoints, Retry;
                Collection = collection(CollectionRequest) -> CollectionReply, Retry;
                VerifyStorage = verify_storage(VerifyStorageRequest) -> VerifyStorageReply, Retry;
            }
            Plans {
                PlanRestore = plan_restore(RestoreRequest) -> RestorePlan, Retry,
                    waits_for_hosts: |_| true;
            }
            Restores {
                PlanRestores = plan_restores(RestoresRequest) -> RestoresPlan, Retry,
                    waits_for_hosts: |r| r.options.is_some();
                StartRestores = start_restores(RestoresRequest) -> RestoresPlan, Once,
                    waits_for_hosts: |_| true;
                RestoreFiles = restore_files(RestoreFilesRequest) -> Job, Once;
                RestoreDisk = restore_disk(RestoreDiskRequest) -> Job, Once,
                    waits_for_hosts: |_| true;
            }
            Standbys {
                ListStandbys = list_standbys(ListStandbysRequest) -> StandbyList, Retry;
                SetStandbyPolicy = set_standby_policy(GroupStandbyPolicy) -> StandbyList, Retry;
                OperateStandbys = operate_standbys(OperateStandbysRequest) -> StandbyList, Once;
            }
            Targets {
                ListTargets = list_targets(ListTargetsRequest) -> ListTargetsReply, Retry;
                ChangeTarget = change_target(ChangeTargetRequest) -> ChangeTargetReply, Once;
                TestTarget = test_target(TestTargetRequest) -> TargetProbe, Retry;
                ChangeCopyPolicy = change_copy_policy(ChangeCopyPolicyRequest)
                    -> ChangeCopyPolicyReply, Once;
                PreviewCopyLoss = preview_copy_loss(PreviewCopyLossRequest) -> CopyLoss, Retry;
                ConfirmCopyStop = confirm_copy_stop(ConfirmCopyStopRequest) -> CopyLoss, Retry;
                RunTarget = run_target(RunTargetRequest) -> Target, Once;
                ListCopies = list_copies(ListCopiesRequest) -> ListCopiesReply, Retry;
                DeleteCopies = delete_copies(DeleteCopiesRequest) -> ListCopiesReply, Once;
                RetrievePoint = retrieve_point(RetrievePointRequest) -> RetrievePointReply, Once;
            }
            Imports {
                BeginImport = begin_import(BeginImportRequest) -> ImportAccess, Retry;
                CommitImport = commit_import(CommitImportRequest) -> CommitReply, Retry;
            }
            Verifications {
                RecordVerification = record_verification(RecordVerificationRequest)
                    -> RecordVerificationReply, Retry;
                VerificationReport = verification_report(VerificationReportRequest)
                    -> SignedReport, Retry;
            }
            StorageLayout {
                ShowLayout = storage_layout(ShowLayoutRequest) -> LayoutReply, Retry;
                ChangeLayout = change_layout(ChangeLayoutRequest) -> LayoutReply, Once;
                AcceptEmptyNode = accept_empty_node(AcceptEmptyNodeRequest) -> LayoutReply, Retry;
                CountCopies = count_copies(CountCopiesRequest) -> CountCopiesReply, Retry;
            }
            People {
                ListUsers = list_users(ListUsersRequest) -> ListUsersReply, Retry;
                AddUser = add_user(AddUserRequest) -> User, Once;
                ChangeUser = change_user(ChangeUserRequest) -> User, Retry;
                RemoveUser = remove_user(RemoveUserRequest) -> RemoveUserReply, Once;
            }
            Revocations {
                Revoke = revoke(RevokeRequest) -> RevokeReply, Retry;
                ListRevoked = list_revoked(ListRevokedRequest) -> ListRevokedReply, Retry;
                DistrustHost = distrust_host(DistrustHostRequest) -> DistrustHostReply, Once;
            }
            Keys {
                ShowKeys = show_keys(ShowKeysRequest) -> KeyStatus, Retry;
                RotateKey = rotate_key(RotateKeyRequest) -> KeyStatus, Once;
            }
        }
    };
}

/// Passes encoded messages on, so that gRPC's machinery is compiled once and not for each call.
#[derive(Debug, Clone, Copy)]
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Parses a message that [`BytesCodec`] has passed on.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}
