//! The VSS requester. Its backups are copy backups, so they truncate no log and leave the backup chains of
//! applications alone.

#![expect(unsafe_code, reason = "calls of COM and VSS")]

use std::collections::HashMap;
use std::ops::Deref;
use std::path::PathBuf;
use std::ptr::{NonNull, null, null_mut};
use std::sync::mpsc;
use std::thread::JoinHandle;

use winapi::shared::guiddef::IsEqualGUID;
use winapi::shared::winerror::{E_POINTER, E_UNEXPECTED, HRESULT, RPC_E_TOO_LATE};
use winapi::um::unknwnbase::IUnknown;
use winapi::um::vsbackup::{
    CreateVssBackupComponents, IVssBackupComponents, VssFreeSnapshotProperties,
};
use winapi::um::vss::{
    IVssAsync, VSS_BT_COPY, VSS_CTX_BACKUP, VSS_CTX_FILE_SHARE_BACKUP, VSS_ID, VSS_SNAPSHOT_PROP,
    VSS_WS_FAILED_AT_IDENTIFY,
};
use winapi::um::vsserror::{VSS_E_WRITER_NOT_RESPONDING, VSS_S_ASYNC_FINISHED};
use winapi::um::vswriter::{VSS_COMPONENT_TYPE, VSS_CT_DATABASE, VSS_CT_FILEGROUP};
use windows::Win32::System::Com::{
    COINIT_MULTITHREADED, CoInitializeEx, CoInitializeSecurity, CoUninitialize, EOAC_NONE,
    RPC_C_AUTHN_LEVEL_PKT_PRIVACY, RPC_C_IMP_LEVEL_IDENTIFY,
};
use windows::core::{BSTR, HSTRING, PCWSTR};

use super::error::MachineError;
use super::volume::{self, Volume};
use crate::vss_components::{self, WriterComponent};

const STEP_TIMEOUT_MS: u32 = 600_000;

/// Shadow copies of one instant. Dropping it deletes them, and blocks.
pub(crate) struct ShadowCopySet {
    pub(super) content: SetContent,
    /// The thread that holds the COM objects, until the channel closes.
    owner: Option<(mpsc::SyncSender<()>, JoinHandle<()>)>,
}

#[derive(Default)]
pub(super) struct SetContent {
    /// One for each volume.
    pub(super) devices: Vec<PathBuf>,
    pub(super) writers: Vec<String>,
}

impl ShadowCopySet {
    pub(super) fn create(volumes: Vec<Volume>, with_writers: bool) -> Result<Self, MachineError> {
        let ((reply, replied), (hold, released)) = (mpsc::sync_channel(1), mpsc::sync_channel(0));
        let thread = std::thread::spawn(move || {
            let created =
                Requester::new(with_writers).and_then(|mut it| Ok((it.snapshot(&volumes)?, it)));
            match created {
                Ok((content, requester)) => {
                    let _ = reply.send(Ok(content));
                    let _ = released.recv();
                    requester.complete();
                }
                Err(error) => _ = reply.send(Err(error)),
            }
        });
        let mut set = Self { content: SetContent::default(), owner: Some((hold, thread)) };
        set.content = replied.recv().map_err(|_| failure("answer", E_UNEXPECTED))??;
        Ok(set)
    }
}

impl Drop for ShadowCopySet {
    fn drop(&mut self) {
        if let Some((hold, thread)) = self.owner.take() {
            drop(hold);
            let _ = thread.join();
        }
    }
}

/// Its shadow copies are not persistent: VSS deletes them when `components` is released.
struct Requester {
    components: ComObject<IVssBackupComponents>,
    with_writers: bool,
    writers: Vec<Writer>,
    /// Dropped last.
    _apartment: Apartment,
}

struct Writer {
    name: String,
    instance: VSS_ID,
    class: VSS_ID,
    /// Empty if it has no part in this backup.
    selected: Vec<WriterComponent>,
}

impl Requester {
    fn new(with_writers: bool) -> Result<Self, MachineError> {
        let _apartment = Apartment::enter()?;
        let context = if with_writers { VSS_CTX_BACKUP } else { VSS_CTX_FILE_SHARE_BACKUP };
        // SAFETY: the factory returns an owned reference. The document may be null.
        let components = unsafe {
            let components = ComObject::receive("start", |out| CreateVssBackupComponents(out))?;
            check("start a backup", components.InitializeForBackup(null_mut()))?;
            check("set the context", components.SetContext(context.cast_signed()))?;
            check(
                "select a copy backup",
                components.SetBackupState(with_writers, with_writers, VSS_BT_COPY, false),
            )?;
            components
        };
        Ok(Self { components, with_writers, writers: Vec::new(), _apartment })
    }

    fn snapshot(&mut self, volumes: &[Volume]) -> Result<SetContent, MachineError> {
        // SAFETY: it takes no arguments. Without it, writers would go on waiting for this backup.
        self.try_snapshot(volumes).inspect_err(|_| _ = unsafe { self.components.AbortBackup() })
    }

    fn try_snapshot(&mut self, volumes: &[Volume]) -> Result<SetContent, MachineError> {
        if self.with_writers {
            self.step("list its writers", IVssBackupComponents::GatherWriterMetadata)?;
            self.writers = self.read_writers(volumes)?;
            // SAFETY: the strings are valid during the call.
            self.for_each_component("select", |writer, kind, path, name| unsafe {
                self.components.AddComponent(writer.instance, writer.class, kind, path, name)
            })?;
        }
        // SAFETY: the pointer is to a temporary.
        check("start a set of shadow copies", unsafe {
            self.components.StartSnapshotSet(&mut VSS_ID::default())
        })?;
        let ids = volumes.iter().map(|volume| self.add(volume)).collect::<Result<Vec<_>, _>>()?;
        if self.with_writers {
            self.step("prepare its writers", IVssBackupComponents::PrepareForBackup)?;
        }
        self.healthy_writers()?;
        self.step("create the shadow copies", IVssBackupComponents::DoSnapshotSet)?;
        let writers = self.healthy_writers()?;
        Ok(SetContent {
            writers,
            devices: ids.into_iter().map(|id| self.device(id)).collect::<Result<_, _>>()?,
        })
    }

    fn read_writers(&self, volumes: &[Volume]) -> Result<Vec<Writer>, MachineError> {
        const DOING: &str = "describe its writers";
        let (mut count, mut writers, mut folders) = (0, Vec::new(), HashMap::new());
        // SAFETY: the pointer is to a local.
        check(DOING, unsafe { self.components.GetWriterMetadataCount(&raw mut count) })?;
        for index in 0..count {
            let ([mut instance, mut class], [mut name, mut xml]) =
                ([VSS_ID::default(); 2], [null_mut(); 2]);
            // SAFETY: all pointers are to locals. The caller owns the object and both strings.
            let (name, xml) = unsafe {
                let metadata = ComObject::receive(DOING, |out| {
                    self.components.GetWriterMetadata(index, &raw mut instance, out)
                })?;
                let (instance, class) = (&raw mut instance, &raw mut class);
                check(DOING, metadata.GetIdentity(instance, class, &raw mut name, &mut 0, &mut 0))?;
                let name = BSTR::from_raw(name).display().to_string();
                check(DOING, metadata.SaveAsXML(&raw mut xml))?;
                (name, BSTR::from_raw(xml).display().to_string())
            };
            let selected = vss_components::select(&xml, |it| {
                *folders.entry(it.to_owned()).or_insert_with(|| volume::contain(volumes, it))
            });
            match selected {
                Ok(selected) => writers.push(Writer { name, instance, class, selected }),
                Err(why) => return Err(MachineError::Selection { name, why }),
            }
        }
        if writers.is_empty() { Err(MachineError::NoWriters) } else { Ok(writers) }
    }

    /// `call` gets the type, the logical path and the name of each selected component.
    fn for_each_component(
        &self,
        verb: &str,
        call: impl Fn(&Writer, VSS_COMPONENT_TYPE, *const u16, *const u16) -> HRESULT,
    ) -> Result<(), MachineError> {
        for writer in &self.writers {
            for component in &writer.selected {
                let [path, name] = [&component.logical_path, &component.name].map(HSTRING::from);
                let path = if path.is_empty() { null() } else { path.as_ptr() };
                let kind = if component.is_database { VSS_CT_DATABASE } else { VSS_CT_FILEGROUP };
                let doing = format!("{verb} {:?} of writer {:?}", component.name, writer.name);
                check(&doing, call(writer, kind, path, name.as_ptr()))?;
            }
        }
        Ok(())
    }

    fn add(&self, volume: &Volume) -> Result<VSS_ID, MachineError> {
        let (path, any_provider, mut id) =
            (HSTRING::from(&volume.guid_path), VSS_ID::default(), VSS_ID::default());
        // SAFETY: the path ends with a null, and is only read.
        let code = unsafe {
            self.components.AddToSnapshotSet(path.as_ptr().cast_mut(), any_provider, &raw mut id)
        };
        check(&format!("add volume {}", volume.name.display()), code).map(|()| id)
    }

    fn device(&self, id: VSS_ID) -> Result<PathBuf, MachineError> {
        const DOING: &str = "find a shadow copy";
        let mut properties = VSS_SNAPSHOT_PROP::default();
        // SAFETY: the string is copied before it is freed.
        unsafe {
            check(DOING, self.components.GetSnapshotProperties(id, &raw mut properties))?;
            let name = NonNull::new(properties.m_pwszSnapshotDeviceObject)
                .and_then(|it| PCWSTR(it.as_ptr()).to_string().ok());
            VssFreeSnapshotProperties(&raw mut properties);
            name.map(PathBuf::from).ok_or_else(|| failure(DOING, E_POINTER))
        }
    }

    /// A step succeeds even if a writer has failed in it. Only writers that are known to have no
    /// part in this backup may fail. Returns the others.
    fn healthy_writers(&self) -> Result<Vec<String>, MachineError> {
        const DOING: &str = "ask its writers";
        if !self.with_writers {
            return Ok(Vec::new());
        }
        self.step(DOING, IVssBackupComponents::GatherWriterStatus)?;
        let (mut count, mut answered) = (0, Vec::new());
        // SAFETY: all pointers are to locals, and the caller owns each name.
        unsafe {
            check(DOING, self.components.GetWriterStatusCount(&raw mut count))?;
            for index in 0..count {
                let ([mut instance, mut class], mut name, mut state, mut code) =
                    ([VSS_ID::default(); 2], null_mut(), 0, 0);
                check(
                    DOING,
                    self.components.GetWriterStatus(
                        index,
                        &raw mut instance,
                        &raw mut class,
                        &raw mut name,
                        &raw mut state,
                        &raw mut code,
                    ),
                )?;
                let name = BSTR::from_raw(name).display().to_string();
                let known = self.writers.iter().find(|it| IsEqualGUID(&it.instance, &instance));
                let is_unrelated = state != VSS_WS_FAILED_AT_IDENTIFY
                    && known.is_some_and(|it| it.selected.is_empty());
                if !is_unrelated && (state >= VSS_WS_FAILED_AT_IDENTIFY || code < 0) {
                    return Err(MachineError::Writer { name, code });
                }
                answered.push(instance);
            }
            check(DOING, self.components.FreeWriterStatus())?;
        }
        let confirm = |writer: &Writer| {
            let name = writer.name.clone();
            match answered.iter().any(|it| IsEqualGUID(it, &writer.instance)) {
                true => Ok(name),
                false => Err(MachineError::Writer { name, code: VSS_E_WRITER_NOT_RESPONDING }),
            }
        };
        self.writers.iter().filter(|it| !it.selected.is_empty()).map(confirm).collect()
    }

    /// The success of a copy backup changes nothing in an application, but a failure makes it log errors.
    fn complete(self) {
        // SAFETY: the strings are valid during the call.
        let confirmed = self.for_each_component("confirm", |it, kind, path, name| unsafe {
            self.components.SetBackupSucceeded(it.instance, it.class, kind, path, name, true)
        });
        if self.with_writers
            && let Err(error) = self
                .step("end the backup", IVssBackupComponents::BackupComplete)
                .and(confirmed)
                .and_then(|()| self.healthy_writers())
        {
            tracing::warn!(%error, "the VSS writers did not end the backup cleanly");
        }
    }

    /// Runs an asynchronous method to its end.
    fn step(
        &self,
        doing: &str,
        method: unsafe fn(&IVssBackupComponents, *mut *mut IVssAsync) -> HRESULT,
    ) -> Result<(), MachineError> {
        let mut status = 0;
        // SAFETY: each such method returns an owned reference. The reserved argument is null.
        unsafe {
            let operation = ComObject::receive(doing, |out| method(&self.components, out))?;
            check(doing, operation.Wait(STEP_TIMEOUT_MS))?;
            check(doing, operation.QueryStatus(&raw mut status, null_mut()))?;
            // "Pending" and "cancelled" are success codes, too.
            if status != VSS_S_ASYNC_FINISHED {
                operation.Cancel();
                return Err(failure(doing, status));
            }
        }
        Ok(())
    }
}

fn check(doing: &str, code: HRESULT) -> Result<(), MachineError> {
    if code < 0 { Err(failure(doing, code)) } else { Ok(()) }
}

fn failure(doing: &str, code: HRESULT) -> MachineError {
    MachineError::Vss { doing: doing.to_owned(), code }
}

struct Apartment;

impl Apartment {
    fn enter() -> Result<Self, MachineError> {
        // SAFETY: `drop` balances it, on this thread.
        check("start COM", unsafe { CoInitializeEx(None, COINIT_MULTITHREADED) }.0)?;
        let apartment = Self;
        // SAFETY: no pointer is passed. By default, writers under other accounts could not call back.
        let secured = unsafe {
            CoInitializeSecurity(
                None,
                -1,
                None,
                None,
                RPC_C_AUTHN_LEVEL_PKT_PRIVACY,
                RPC_C_IMP_LEVEL_IDENTIFY,
                None,
                EOAC_NONE,
                None,
            )
        };
        match secured.map_err(|error| error.code().0) {
            Ok(()) | Err(RPC_E_TOO_LATE) => Ok(apartment),
            Err(code) => Err(failure("admit its writers", code)),
        }
    }
}

impl Drop for Apartment {
    fn drop(&mut self) {
        // SAFETY: this thread has entered COM, and has released its objects.
        unsafe { CoUninitialize() }
    }
}

struct ComObject<T: Deref<Target = IUnknown>>(NonNull<T>);

impl<T: Deref<Target = IUnknown>> ComObject<T> {
    /// # Safety
    /// On success, `call` stores null or a reference that the caller has to release.
    unsafe fn receive(
        doing: &str,
        call: impl FnOnce(*mut *mut T) -> HRESULT,
    ) -> Result<Self, MachineError> {
        let mut object = null_mut();
        check(doing, call(&raw mut object))?;
        NonNull::new(object).map(Self).ok_or_else(|| failure(doing, E_POINTER))
    }
}

impl<T: Deref<Target = IUnknown>> Deref for ComObject<T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: the reference is held until `drop`.
        unsafe { self.0.as_ref() }
    }
}

impl<T: Deref<Target = IUnknown>> Drop for ComObject<T> {
    fn drop(&mut self) {
        // SAFETY: it releases the one reference that this value holds.
        unsafe { self.Release() };
    }
}
