//! Stable error codes, which operators can look up and scripts can match.
//!
//! Codes travel in gRPC status details and JSON; `docs/reference/errors.md` lists them. Each has a class (may the caller retry?), a
//! meaning and a remedy.

/// What a caller may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorClass {
    /// The same request may succeed later.
    Retry,
    /// The job or VM now belongs to another host: stop.
    Superseded,
    /// Refused on purpose; the cause has to be removed first.
    Refused,
    /// Data or a disk is damaged.
    Broken,
    /// A bug in Outrider.
    Bug,
}

/// A stable code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorCode {
    /// `OUT-<area>-<number>`; areas: C coordinator, S storage, N node agent, D disk, O operator.
    pub code: &'static str,
    /// How a caller should react.
    pub class: ErrorClass,
    /// What the error means.
    pub meaning: &'static str,
    /// What the operator can do.
    pub remedy: &'static str,
}

macro_rules! codes {
    ($($name:ident = $code:literal, $class:ident, $meaning:literal, $remedy:literal;)*) => {
        $(
            #[doc = $meaning]
            pub const $name: ErrorCode = ErrorCode {
                code: $code, class: ErrorClass::$class, meaning: $meaning, remedy: $remedy,
            };
        )*
        /// All codes.
        pub const ALL: &[ErrorCode] = &[$($name),*];
    };
}

codes! {
    NOT_LEADER = "OUT-C-0001", Retry, "This coordinator is not the leader.", "Ask the leader named in the response; clients do so automatically.";
    NO_LEADER = "OUT-C-0002", Retry, "No coordinator is leader right now.", "Wait a few seconds; if it persists, the coordinators have lost quorum: start those that are down.";
    SUPERSEDED = "OUT-C-0003", Superseded, "The job was leased to another host, or the VM moved.", "Nothing: the VM's current host continues with the job.";
    RECEIPTS_MISSING = "OUT-C-0004", Retry, "The commit lacks receipts of enough current replicas.", "Nothing: the agent asks storage again and sends what is missing.";
    UNKNOWN_VM = "OUT-C-0005", Refused, "No VM of that name or id is known.", "List the VMs with `outrider vm list`; an agent must run on the VM's host.";
    AMBIGUOUS_NAME = "OUT-C-0006", Refused, "Several objects have this name.", "Use the id that the list shows instead of the name.";
    UNKNOWN_GROUP = "OUT-C-0007", Refused, "No protection group of that name or id is known.", "List the groups with `outrider group list`.";
    UNKNOWN_POINT = "OUT-C-0008", Refused, "No such recovery point.", "List the points with `outrider point list --vm NAME`.";
    UNKNOWN_JOB = "OUT-C-0009", Refused, "No such job.", "List the jobs with `outrider job list`.";
    BAD_NAME = "OUT-C-0010", Refused, "A name is empty, longer than 100 characters, or holds control characters.", "Choose a name of 1 to 100 characters without control characters.";
    VM_TAKEN = "OUT-C-0011", Refused, "The VM is in a protection group already.", "Take it out of its group with `outrider group edit GROUP --vm NAME --move`, or leave it out.";
    HOST_UNREACHABLE = "OUT-C-0012", Retry, "The host's agent is unreachable.", "Start the agent on the host named, and check the network between it and the coordinators.";
    NO_LAYOUT = "OUT-C-0013", Retry, "Too few storage nodes have joined for the configured number of replicas.", "Start more storage nodes, or lower the number of replicas (`--replicas`).";
    UNKNOWN_HOST = "OUT-C-0014", Refused, "No host of that name is known.", "List the hosts with `outrider host list`.";
    BUSY = "OUT-C-0015", Retry, "The request cannot be carried out now, usually because another job works on this VM.", "Try again later. A job that is in the way can be cancelled with `outrider job cancel`.";
    KEK_WRONG = "OUT-C-0016", Refused, "The key-encryption key does not open this fabric's keys.", "Start the coordinator with the key file of the others, or write one with `outrider key install` from the newest recovery kit.";
    KEY_NOT_INSTALLED = "OUT-C-0161", Retry, "A coordinator is down or lacks the new key-encryption key.", "Start all coordinators, and run `outrider key install` for each. Then repeat the command with --wait.";
    ROTATION_REFUSED = "OUT-C-0162", Refused, "A key rotation with this recovery kit could leave backups that it cannot read.", "Compare the kit with `outrider key show`, and make the new one from the newest kit of this fabric.";
    TOKEN_REFUSED = "OUT-C-0017", Refused, "The join token is unknown, expired, used up, revoked, or for another name.", "Make a new one with `outrider fabric token create`, and copy the whole line.";
    NAME_IN_USE = "OUT-C-0018", Refused, "A member of this role and name exists already, with another key.", "Join under another name, or make a token for this name with --replace.";
    NO_ENROLMENT = "OUT-C-0019", Refused, "The coordinators have no enrolment CA.", "Put enrol.pem and enrol.key, made by `outrider fabric init`, into a coordinator's identity folder and start it again; or issue the identity with `outrider fabric issue`.";
    REVOKED = "OUT-C-0020", Refused, "The certificate was revoked, or its machine was removed from the fabric.", "Operators use another identity, which `outrider fabric issue` makes. To bring a machine back, remove the folder of its identity and join with a new token.";
    HOST_NOT_RETIRED = "OUT-C-0021", Retry, "The host is not clean yet, so it cannot be forgotten.", "Wait until `outrider host retire` reports that it is clean; --force forgets a host whose machine is gone.";
    MIXED_RELEASES = "OUT-C-0022", Retry, "Some coordinators run an older release that does not know this command.", "Upgrade and start the coordinators named, and ask again.";
    MEMBERSHIP = "OUT-C-0023", Refused, "The coordinators cannot be changed in this way.", "Check the members with `outrider coordinator list`, start those that are down, and add or remove one at a time, so that a quorum remains.";
    MEMBER_OUTDATED = "OUT-C-0024", Refused,
        "The agent or storage node runs a release that is too old to take part.",
        "Upgrade Outrider on that machine; its data stays.";
    IDENTITY_SHARED = "OUT-C-0031", Refused, "Another process runs with this identity.", "Stop the one that is not wanted, or give it an identity and a data folder of its own.";
    POINT_RETAINED = "OUT-C-0041", Refused,
        "The recovery point is held, locked, being restored, or the last good one of its VM.",
        "See `outrider point why` for what retains it. Release the hold, or wait for the lock or \
         the restore to end.";
    LAST_CLEAN_POINT = "OUT-C-0042", Refused,
        "The recovery point or its copy may be the last one before its VM's files were encrypted.",
        "Open some of the VM's files. If they are encrypted, restore the VM first. `outrider vm \
         clear-change` then releases the point.";
    USER_REFUSED = "OUT-C-0061", Refused, "A user or an API token of that name exists already, or none does.", "List the users with `outrider user list`.";
    NOT_LOGGED_IN = "OUT-C-0062", Refused, "The request to the console or the HTTP API is not authenticated.", "Log in, or send an API token that has not expired.";
    ROLE_TOO_LOW = "OUT-C-0063", Refused, "The user's role does not allow this.", "Ask an administrator of the fabric to do it, or to give you the role that the error names.";
    LOGIN_RATE_LIMITED = "OUT-C-0064", Retry, "Too many logins failed.", "Wait for the time that the error names; an operator can set a new password with `outrider user passwd`.";
    BAD_REQUEST = "OUT-C-0065", Refused, "A request of the HTTP API cannot be understood.", "Correct what the error names; docs/reference/api.md lists the calls.";
    CODE_NEEDED = "OUT-C-0066", Refused, "The user has a second factor, and the login lacks its code.", "Send the code that the authenticator app shows; `outrider user reset-code` removes the factor of a lost phone.";
    PROVIDER_FAILED = "OUT-C-0067", Retry, "A login by the identity provider did not work.", "Try again. If it persists, an administrator compares [console.openid] in coordinator.toml with the provider's settings; users with a password log in as before.";
    VM_UNAVAILABLE = "OUT-C-0071", Refused, "The VM is off or gone: no host shows it now.", "Start it or restore it; `outrider vm list` shows its last host.";
    VM_NOT_GONE = "OUT-C-0072", Refused, "The VM cannot be forgotten yet.", "Check its state with `outrider vm list`: a VM can be forgotten once it is gone from its hosts and has no running job.";
    NOT_HEIR = "OUT-C-0073", Refused, "The VM cannot continue that history.",
        "Compare both with `outrider vm list`: the old one must be gone, and share its name or \
         GUID with the new one.";
    NOT_REVOKED = "OUT-C-0091", Refused, "The certificate cannot be revoked, or was not.", "Compare the role, name and key with the list that `outrider fabric revoked` prints; use another identity to revoke your own.";
    STORAGE_FULL = "OUT-S-0001", Refused, "A storage node has no space left.", "Add storage, or let retention remove points.";
    LAYOUT_REFUSED = "OUT-S-0081", Refused, "The storage nodes cannot be used in this way.", "Check the storage nodes with `outrider storage list`, start those that are down, and add nodes or zones if there are too few for the replicas.";
    STORAGE_EMPTY = "OUT-S-0082", Refused, "A storage node that held data has found its data folder empty.", "Mount its disk. If the disk was replaced or is lost, run `outrider storage accept-empty NODE`.";
    STORAGE_UNREACHABLE = "OUT-S-0002", Retry, "Too few storage nodes can be reached.", "Start the storage nodes named; check that UDP to their port is not blocked.";
    CHUNK_LOST = "OUT-S-0003", Broken, "No replica has a readable copy of a chunk.", "Start the storage nodes that are down; if none has it, back the VM up again and restore another point.";
    ZERO_FILLED = "OUT-S-0720", Refused,
        "The VM was restored, with zeros in the place of lost data.",
        "`outrider job show JOB` lists the ranges. Check the file systems and databases of the \
         guest before you use it.";
    DENIED = "OUT-S-0004", Refused, "Certificate or ticket does not allow this.", "Check that the certificate was issued by this fabric for this role and host.";
    CHECKPOINT_FAILED = "OUT-N-0001", Retry,
        "The hypervisor could not create the checkpoint.",
        "Look at the reason given; `outrider node doctor` checks the host.";
    CHECKPOINT_GONE = "OUT-N-0002", Retry, "The checkpoint that the job read from is gone.", "Nothing: the job starts over; what was stored is not sent again.";
    LOW_SPACE = "OUT-N-0003", Refused, "Too little free space for a checkpoint or a restore.", "Free the space named on the volume, or move the VM's disks.";
    HOST_UNCLEAN = "OUT-N-0004", Retry, "A checkpoint or reference point of Outrider could not be removed yet.", "Outrider keeps trying; look for a stuck merge on the host named.";
    VM_EXISTS = "OUT-N-0005", Refused, "A VM with this identity or name exists on the target.", "Restore under a new name, or with --overwrite.";
    NO_HYPERVISOR = "OUT-N-0006", Refused, "This host has no Hyper-V.", "Install the Hyper-V role, or run the agent on a Hyper-V host.";
    HOST_UNFIT = "OUT-N-0008", Refused, "The host cannot run the VM that is to be restored.", "Restore on a host that supports it, or with the option that the reason names.";
    DISK_BROKEN = "OUT-D-0001", Broken, "A virtual disk is corrupt, or the file is not a virtual disk.", "Check the file named with its hypervisor; restore it if it is damaged.";
    PARENT_MISSING = "OUT-D-0002", Broken, "The parent of a differencing disk is missing or was changed.", "Put the parent back at the path named.";
    DISK_UNSUPPORTED = "OUT-N-0007", Refused, "A disk cannot be captured from the host.", "Protect it from inside the guest, or allow the group to leave it out.";
    CONSISTENCY_UNREACHABLE = "OUT-N-0020", Refused, "The consistency that the group requires cannot be reached.", "Meet one of the conditions named, or lower the group's minimum with `outrider group edit`.";
    HOST_TOO_OLD = "OUT-N-0021", Refused, "The host is older than Windows Server 2016.", "Upgrade the host, move the VM to a newer one, or protect it from inside the guest.";
    HOST_UNUSABLE = "OUT-N-0022", Retry, "The host cannot work on the VM now: isolated, in quarantine, or without its volume.", "Look at the node and its volumes in Failover Cluster Manager; the run is repeated.";
    VM_BUSY = "OUT-N-0023", Retry, "Another operation on the VM is under way.", "Nothing: it is waited for, and the run is repeated after it.";
    REPLICA_STATE = "OUT-N-0024", Retry, "Hyper-V Replica does not allow a backup of this VM now.", "Check the replication health of the VM in Hyper-V Manager, and let the initial replication, resynchronisation or failover finish; the run is repeated.";
    NOT_BOOTED = "OUT-N-0025", Refused, "The VM was restored and started, and was not seen to boot in time.", "Check the console output and the screen that the job reports; the restored VM exists and is left as it is.";
    FILES_NOT_RESTORED = "OUT-N-0026", Refused, "Files could not be restored into a VM or onto a host.", "`outrider job show JOB` has the reasons. Correct them and restore those files again, or restore them to your own machine.";
    FILE_FAILED = "OUT-N-0027", Refused, "The host could not read or write a file of the job.", "Check that the folder named is reachable, has free space, and may be written by the agent's account. On a file server, that is the host's computer account.";
    HOOK_FAILED = "OUT-N-0032", Retry,
        "The group's pre-backup hook failed.",
        "Look at the hook's output in the job (`outrider job show JOB`); repair it on the host, \
         or let backups continue without it (`--pre-hook-must-succeed=false`).";
    STREAM_FAILED = "OUT-N-0033", Refused, "A stream was not stored: its command failed, or its data was incomplete or invalid.", "Correct what the error names, and back the stream up again.";
    WAL_GAP = "OUT-C-0163", Broken, "A file is missing in the middle of a WAL archive.", "Recover to a time before that file or from a later base backup, or read the archive from an off-site copy.";
    SECOND_OPERATOR = "OUT-C-0121", Refused,
        "A second operator has to agree to this deletion.",
        "Ask another operator to approve the request within seven days; the alarms list it.";
    TARGET_REFUSED = "OUT-C-0141", Refused, "No such target, copy policy or off-site copy, or its name or address is in use.", "List them with `outrider target list`, `outrider target policy list` or `outrider target points`.";
    TARGET_FAILED = "OUT-C-0142", Refused, "The target did not pass its test, or no storage node could test it.", "Correct what the error names: the address, the credentials, the bucket's Object Lock, or the network of the storage node.";
    STANDBY_REFUSED = "OUT-C-0181", Refused, "The standby does not exist, or its state does not allow this operation.", "`outrider standby show VM` shows its state and what to do.";
    RISK_NOT_ACCEPTED = "OUT-C-0201", Refused,
        "The request would lose data, use the wrong data, expose data or harm production.",
        "Nothing has changed. Take the safe way that the error describes, or add the option that \
         it names.";
    PREVIEW_OUTDATED = "OUT-C-0221", Refused,
        "The request confirms a preview that no longer holds.",
        "This request has changed nothing. Look at a new preview, and confirm that.";
    RULES_REFUSED = "OUT-C-0261", Refused,
        "The rules of a scan have an error, exceed a limit, are not stored, or are still in use.",
        "Correct what the error names. `outrider scan rules list` lists the stored rules.";
    SCAN_REFUSED = "OUT-C-0262", Refused,
        "There is nothing to scan, or too much at once.",
        "Scan recovery points of VMs or machines, in fewer or smaller scans.";
    SCAN_INCOMPLETE = "OUT-C-0263", Broken,
        "A scan could not read some recovery points, so they are not known to be clean.",
        "`outrider scan show SCAN` names them. Remove the cause and scan again; finished points \
         are not read again.";
    LAST_CLEAN_UNKNOWN = "OUT-C-0271", Refused,
        "No recovery point of the VM is known to be its last clean one.",
        "Scan the point that the error names, vouch for it with `outrider point mark --clean`, or \
         choose one with --point.";
    KEPT_FOR_FINDING = "OUT-C-0272", Refused,
        "The recovery point or its copy may be the last clean one before a finding of a scan.",
        "Restore the VM first. `outrider scan dismiss` and `outrider point mark --clear` then \
         release the point.";
    FINDING_REFUSED = "OUT-C-0273", Refused,
        "No such finding is known, or a recovery point with an open one was to be marked clean.",
        "`outrider scan findings --all` lists the findings, and `outrider scan dismiss` ends one.";
    BACKUP_WINDOW_CLOSED = "OUT-N-0121", Retry, "The backup was stopped because its backup window closed.", "Nothing: it continues in the next backup window and does not send again what storage has. If it never finishes, lengthen the window, or turn `--stop-at-end` off.";
    INTERNAL = "OUT-C-9999", Bug, "An internal error occurred.", "Report it with the log of the process named.";
}

/// Looks up a code by its text.
#[must_use]
pub fn find(code: &str) -> Option<&'static ErrorCode> {
    ALL.iter().find(|c| c.code == code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_each_has_a_remedy() {
        for (i, code) in ALL.iter().enumerate() {
            assert!(!code.remedy.is_empty() && !code.meaning.is_empty(), "{}", code.code);
            assert!(ALL[..i].iter().all(|c| c.code != code.code), "{} twice", code.code);
        }
    }
}
