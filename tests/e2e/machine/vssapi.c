/* Stands in for vssapi.dll under Wine. All layouts and constants come from MinGW-w64's headers.
 * The shadow copy is the file `image` in FOLDER. Calls are appended to `calls`; other files there cause faults. */
#include <windows.h>
#include <winioctl.h>
#include <vsbackup.h>
#include <vsserror.h>
#include <stdio.h>

#define SELF IVssBackupComponents *self
static HRESULT status;
static BOOL is_frozen;
static const VSS_ID copy_id = {1, 2, 3, {4, 5, 6, 7, 8, 9, 10, 11}};

static BOOL exists(const char *file) { return GetFileAttributesA(file) != INVALID_FILE_ATTRIBUTES; }

static HRESULT record(const char *call) {
    FILE *calls = fopen(FOLDER "/calls", "ab");
    fprintf(calls, "%s ", call);
    fclose(calls);
    return S_OK;
}

static ULONG release_operation(IVssAsync *self) { return 0; }
static HRESULT cancel(IVssAsync *self) { return S_OK; }
static HRESULT wait(IVssAsync *self, DWORD milliseconds) { return S_OK; }
static HRESULT query(IVssAsync *self, HRESULT *result, INT *reserved) { *result = status; return S_OK; }
static IVssAsyncVtbl operation_methods = {.Release = release_operation, .Cancel = cancel, .Wait = wait, .QueryStatus = query};
static IVssAsync operation = {&operation_methods};

static HRESULT start(const char *call, IVssAsync **out) {
    *out = &operation;
    status = VSS_S_ASYNC_FINISHED;
    return record(call);
}

static ULONG release(SELF) { return record("release"); }
static HRESULT initialize(SELF, BSTR document) { is_frozen = FALSE; return record("initialize"); }
static HRESULT set_context(SELF, LONG context) {
    return record(context == VSS_CTX_BACKUP ? "writers" : context == VSS_CTX_FILE_SHARE_BACKUP ? "no-writers" : "persistent");
}
static HRESULT set_state(SELF, boolean components, boolean bootable, VSS_BACKUP_TYPE type, boolean partial) {
    return record(type == VSS_BT_COPY && !partial ? components ? "copy-components" : "copy" : "other");
}
static HRESULT metadata(SELF, IVssAsync **out) { return start("metadata", out); }
static HRESULT start_set(SELF, VSS_ID *set) { return record("set"); }
static HRESULT add(SELF, VSS_PWSZ volume, VSS_ID provider, VSS_ID *copy) {
    *copy = copy_id;
    return wcsncmp(volume, L"\\\\?\\Volume{", 11) || volume[wcslen(volume) - 1] != L'\\' ? E_INVALIDARG : record("add");
}
static HRESULT prepare(SELF, IVssAsync **out) { return start("prepare", out); }
static HRESULT snapshot(SELF, IVssAsync **out) {
    is_frozen = TRUE;
    start("snapshot", out);
    if (exists(FOLDER "/full")) status = VSS_E_INSUFFICIENT_STORAGE;
    return S_OK;
}
static HRESULT gather(SELF, IVssAsync **out) { return start("status", out); }
static HRESULT count(SELF, UINT *writers) { *writers = exists(FOLDER "/silent") ? 0 : 2; return S_OK; }
static HRESULT writer(SELF, UINT index, VSS_ID *instance, VSS_ID *class, BSTR *name, VSS_WRITER_STATE *state, HRESULT *failure) {
    BOOL fails = is_frozen && (index == 0 || exists(FOLDER "/veto"));
    *instance = *class = (VSS_ID){index};
    *name = SysAllocString(index ? L"SqlServerWriter" : L"System Writer");
    *state = fails ? VSS_WS_FAILED_AT_FREEZE : VSS_WS_WAITING_FOR_BACKUP_COMPLETE;
    *failure = fails ? VSS_E_WRITERERROR_INCONSISTENTSNAPSHOT : S_OK;
    return S_OK;
}
static HRESULT free_status(SELF) { return S_OK; }
static HRESULT properties(SELF, VSS_ID copy, VSS_SNAPSHOT_PROP *out) {
    *out = (VSS_SNAPSHOT_PROP){.m_pwszSnapshotDeviceObject = L"" FOLDER "/image"};
    return IsEqualGUID(&copy, &copy_id) ? S_OK : VSS_E_OBJECT_NOT_FOUND;
}
static HRESULT complete(SELF, IVssAsync **out) { return start("complete", out); }
static HRESULT abort_backup(SELF) { return record("abort"); }

/* Writer 0 has nothing on the volume, and always fails. */
#define WRITER IVssExamineWriterMetadata *self
#define COMPONENT(name, folder) \
    L"<FILE_GROUP logicalPath='SQL' componentName='" name "' selectable='yes'><FILE_LIST path='" folder "'/></FILE_GROUP>"
static UINT examined;
static ULONG release_writer(WRITER) { return 0; }
static HRESULT identity(WRITER, VSS_ID *instance, VSS_ID *class, BSTR *name, VSS_USAGE_TYPE *usage, VSS_SOURCE_TYPE *source) {
    *instance = *class = (VSS_ID){examined};
    *name = SysAllocString(examined ? L"SqlServerWriter" : L"System Writer");
    return S_OK;
}
static HRESULT document(WRITER, BSTR *xml) {
    *xml = SysAllocString(examined ? L"<WRITER_METADATA>" COMPONENT("shop", "%SystemRoot%") COMPONENT("other", "Q:\\data") "</WRITER_METADATA>"
                                   : L"<WRITER_METADATA/>");
    return S_OK;
}
static IVssExamineWriterMetadataVtbl writer_methods = {.Release = release_writer, .GetIdentity = identity, .SaveAsXML = document};
static IVssExamineWriterMetadata writer_metadata = {&writer_methods};
static HRESULT examine(SELF, UINT index, VSS_ID *instance, IVssExamineWriterMetadata **out) {
    examined = index;
    *out = &writer_metadata;
    return S_OK;
}
static HRESULT add_component(SELF, VSS_ID instance, VSS_ID class, VSS_COMPONENT_TYPE type, LPCWSTR path, LPCWSTR name) {
    return instance.Data1 != 1 || type != VSS_CT_FILEGROUP || wcscmp(path, L"SQL") || wcscmp(name, L"shop") ? E_INVALIDARG : record("select");
}
static HRESULT succeeded(SELF, VSS_ID instance, VSS_ID class, VSS_COMPONENT_TYPE type, LPCWSTR path, LPCWSTR name, boolean success) {
    return record("confirm");
}

static IVssBackupComponentsVtbl methods = {
    .GetWriterMetadataCount = count, .GetWriterMetadata = examine, .AddComponent = add_component, .SetBackupSucceeded = succeeded,
    .Release = release, .InitializeForBackup = initialize, .SetContext = set_context, .SetBackupState = set_state,
    .GatherWriterMetadata = metadata, .StartSnapshotSet = start_set, .AddToSnapshotSet = add, .PrepareForBackup = prepare,
    .DoSnapshotSet = snapshot, .GatherWriterStatus = gather, .GetWriterStatusCount = count, .GetWriterStatus = writer,
    .FreeWriterStatus = free_status, .GetSnapshotProperties = properties, .BackupComplete = complete, .AbortBackup = abort_backup};
static IVssBackupComponents components = {&methods};

/* Lets a file answer like a volume. The file `bitmap` comes in small parts whose start is rounded down. */
static BOOL control(HANDLE device, DWORD code, void *in, DWORD in_size, void *out, DWORD out_size, DWORD *len, OVERLAPPED *overlapped) {
    if (code == IOCTL_DISK_GET_LENGTH_INFO) {
        *len = sizeof(GET_LENGTH_INFORMATION);
        return GetFileSizeEx(device, &((GET_LENGTH_INFORMATION *)out)->Length);
    }
    if (code != FSCTL_GET_VOLUME_BITMAP) return DeviceIoControl(device, code, in, in_size, out, out_size, len, overlapped);
    VOLUME_BITMAP_BUFFER *reply = out;
    reply->StartingLcn.QuadPart = ((STARTING_LCN_INPUT_BUFFER *)in)->StartingLcn.QuadPart & ~63;
    FILE *bitmap = fopen(FOLDER "/bitmap", "rb");
    fseek(bitmap, reply->StartingLcn.QuadPart / 8, SEEK_SET);
    *len = offsetof(VOLUME_BITMAP_BUFFER, Buffer) + fread(reply->Buffer, 1, 100, bitmap);
    BOOL is_last = feof(bitmap);
    fclose(bitmap);
    SetLastError(ERROR_MORE_DATA);
    return is_last;
}

/* Points the agent's own import of DeviceIoControl at `control`. */
static void redirect_control(void) {
    char *base = (char *)GetModuleHandleA(NULL);
    IMAGE_NT_HEADERS *headers = (void *)(base + ((IMAGE_DOS_HEADER *)base)->e_lfanew);
    IMAGE_IMPORT_DESCRIPTOR *library = (void *)(base + headers->OptionalHeader.DataDirectory[IMAGE_DIRECTORY_ENTRY_IMPORT].VirtualAddress);
    void *real = GetProcAddress(GetModuleHandleA("kernel32"), "DeviceIoControl");
    DWORD before;
    for (; library->Name; library++)
        for (void **entry = (void *)(base + library->FirstThunk); *entry; entry++)
            if (*entry == real && VirtualProtect(entry, sizeof *entry, PAGE_READWRITE, &before)) *entry = control;
}

HRESULT CreateVssBackupComponentsInternal(IVssBackupComponents **out) {
    redirect_control();
    *out = &components;
    return S_OK;
}

void VssFreeSnapshotPropertiesInternal(VSS_SNAPSHOT_PROP *freed) {}
