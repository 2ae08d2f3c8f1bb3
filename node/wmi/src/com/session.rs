//! A connection of one thread to one namespace. Nothing here leaves the thread.
//!
//! `unsafe` because every COM call is. All pointers come from COM, and the `windows` crate counts
//! their references.
#![allow(unsafe_code)]

use std::time::{Duration, Instant};

use windows::Win32::System::Com::{CLSCTX_INPROC_SERVER, CoCreateInstance};
use windows::Win32::System::Variant::VARIANT;
use windows::Win32::System::Wmi::{
    IEnumWbemClassObject, IWbemClassObject, IWbemLocator, IWbemObjectTextSrc, IWbemServices,
    WBEM_FLAG_CONNECT_USE_MAX_WAIT, WBEM_FLAG_FORWARD_ONLY, WBEM_FLAG_NONSYSTEM_ONLY,
    WBEM_FLAG_RETURN_IMMEDIATELY, WBEM_FLAG_RETURN_WBEM_COMPLETE, WBEM_FLAG_UPDATE_ONLY,
    WBEM_GENERIC_FLAG_TYPE, WMI_OBJ_TEXT_WMI_DTD_2_0, WbemLocator, WbemObjectTextSrc,
};
use windows::core::{BSTR, HSTRING, IUnknown, Interface};

use super::cim::{BaseType, CimType, to_value, to_variant};
use super::failure::{ComError, as_com, failed};
use super::path::{Scope, class_of};
use super::proxy::{protect, protect_if_proxy};
use super::variant::{self, Objects};
use crate::{Object, Value, embedded};

/// `WBEM_S_TIMEDOUT`: no result yet.
const TIMED_OUT: i32 = 0x0004_0004;
/// `WBEM_S_FALSE`: no more objects.
const NO_MORE: i32 = 1;
/// Duration of one poll of an unfinished call, in milliseconds.
const POLL_INTERVAL_MS: i32 = 200;
/// Number of objects fetched at once.
const BATCH_SIZE: usize = 32;
/// Maximum nesting of objects within objects.
const MAX_DEPTH: u32 = 6;

/// When to stop waiting for a call.
pub(super) struct Deadline<'a> {
    pub(super) until: Instant,
    pub(super) cancelled: &'a dyn Fn() -> bool,
}

impl Deadline<'_> {
    fn check(&self) -> Result<(), ComError> {
        if (self.cancelled)() {
            return Err(ComError::Cancelled);
        }
        if Instant::now() >= self.until {
            return Err(ComError::Late);
        }
        Ok(())
    }
}

/// A connection to one namespace.
pub(super) struct Session {
    services: IWbemServices,
    scope: Scope,
}

impl Session {
    /// Connects to a namespace of this machine.
    pub(super) fn open(namespace: &str) -> Result<Self, ComError> {
        let nothing = BSTR::new();
        // SAFETY: the thread has entered COM (apartment); all arguments live until the calls return.
        let services = unsafe {
            let locator: IWbemLocator = CoCreateInstance(&WbemLocator, None, CLSCTX_INPROC_SERVER)?;
            let services = locator.ConnectServer(
                &BSTR::from(namespace),
                &nothing,
                &nothing,
                &nothing,
                WBEM_FLAG_CONNECT_USE_MAX_WAIT.0,
                &nothing,
                None,
            )?;
            services
        };
        protect(&services)?;
        let scope = Scope { server: ".".into(), namespace: namespace.to_owned() };
        Ok(Self { services, scope })
    }

    /// Runs a query and fetches the objects as they arrive.
    pub(super) fn query(
        &self,
        wql: &str,
        deadline: &Deadline<'_>,
    ) -> Result<Vec<Object>, ComError> {
        // SAFETY: the services are connected, the strings live until the call returns.
        let found = unsafe {
            self.services.ExecQuery(
                &BSTR::from("WQL"),
                &BSTR::from(wql),
                WBEM_FLAG_FORWARD_ONLY | WBEM_FLAG_RETURN_IMMEDIATELY,
                None,
            )?
        };
        protect_if_proxy(&found);
        let mut out = Vec::new();
        while let Some(objects) = self.next(&found, BATCH_SIZE, deadline)? {
            for object in objects {
                out.push(self.read(&object, 0)?);
            }
        }
        Ok(out)
    }

    /// Starts an event query.
    pub(super) fn listen(&self, wql: &str) -> Result<IEnumWbemClassObject, ComError> {
        // SAFETY: as in `query`.
        let events = unsafe {
            self.services.ExecNotificationQuery(
                &BSTR::from("WQL"),
                &BSTR::from(wql),
                WBEM_FLAG_FORWARD_ONLY | WBEM_FLAG_RETURN_IMMEDIATELY,
                None,
            )?
        };
        protect_if_proxy(&events);
        Ok(events)
    }

    /// The next event; `None` if none arrived within one time slice.
    pub(super) fn next_event(
        &self,
        events: &IEnumWbemClassObject,
    ) -> Result<Option<Object>, ComError> {
        let mut one = [None];
        match Self::fetch(events, &mut one)? {
            FetchStatus::Nothing => Ok(None),
            // An event query never ends by itself, so its end means that the connection is broken.
            FetchStatus::End => Err(failed(windows::Win32::Foundation::RPC_E_DISCONNECTED.0)),
            FetchStatus::Some => one[0].take().map(|object| self.read(&object, 0)).transpose(),
        }
    }

    fn next(
        &self,
        found: &IEnumWbemClassObject,
        count: usize,
        deadline: &Deadline<'_>,
    ) -> Result<Option<Vec<IWbemClassObject>>, ComError> {
        let mut batch: Vec<Option<IWbemClassObject>> = vec![None; count];
        loop {
            deadline.check()?;
            let fetched = Self::fetch(found, &mut batch)?;
            let objects: Vec<_> = batch.iter_mut().filter_map(Option::take).collect();
            match fetched {
                FetchStatus::End if objects.is_empty() => return Ok(None),
                FetchStatus::Nothing if objects.is_empty() => {}
                _ => return Ok(Some(objects)),
            }
        }
    }

    fn fetch(
        found: &IEnumWbemClassObject,
        into: &mut [Option<IWbemClassObject>],
    ) -> Result<FetchStatus, ComError> {
        let mut count = 0;
        // SAFETY: the slice has the length that it reports; COM has already counted the references
        // that it returns.
        let status = unsafe { found.Next(POLL_INTERVAL_MS, into, &raw mut count) };
        match status.0 {
            code if code < 0 => Err(failed(code)),
            NO_MORE => Ok(FetchStatus::End),
            TIMED_OUT => Ok(FetchStatus::Nothing),
            _ => Ok(FetchStatus::Some),
        }
    }

    /// Reads one instance.
    pub(super) fn get(&self, path: &str) -> Result<Object, ComError> {
        let object = self.object(path)?;
        self.read(&object, 0)
    }

    fn object(&self, path: &str) -> Result<IWbemClassObject, ComError> {
        let mut object = None;
        // SAFETY: as in `query`.
        unsafe {
            self.services.GetObject(
                &BSTR::from(path),
                WBEM_FLAG_RETURN_WBEM_COMPLETE,
                None,
                Some(&raw mut object),
                None,
            )?;
        }
        object.ok_or_else(|| failed(windows::Win32::Foundation::E_POINTER.0))
    }

    /// Calls a method synchronously, as Microsoft's C++ sample and Bareos do. Long operations return a
    /// job at once, and the apartment replaces a thread whose call does not return.
    pub(super) fn exec_method(
        &self,
        path: &str,
        method: &str,
        args: Vec<(String, Value)>,
        deadline: &Deadline<'_>,
    ) -> Result<Object, ComError> {
        let class = self.object(class_of(path))?;
        let input = self.input(&class, method, args)?;
        let mut output: Option<IWbemClassObject> = None;
        // A call that waited in the queue must not take effect after its caller has given up.
        deadline.check()?;
        // SAFETY: as in `query`; the result is empty before, as COM demands.
        unsafe {
            self.services.ExecMethod(
                &BSTR::from(path),
                &BSTR::from(method),
                WBEM_FLAG_RETURN_WBEM_COMPLETE,
                None,
                input.as_ref(),
                Some(&raw mut output),
                None,
            )?;
        }
        match output {
            Some(output) => self.read(&output, 0),
            None if self.has_results(&class, method)? => Err(ComError::NoResult),
            None => Ok(Object::new("__PARAMETERS", "")),
        }
    }

    /// Whether a method declares a return value or out parameters.
    fn has_results(&self, class: &IWbemClassObject, method: &str) -> Result<bool, ComError> {
        let mut signature: Option<IWbemClassObject> = None;
        // SAFETY: COM writes the one result that is asked for; the other may be null.
        unsafe {
            class.GetMethod(&HSTRING::from(method), 0, std::ptr::null_mut(), &raw mut signature)?;
        }
        match signature {
            Some(signature) => Ok(self.read(&signature, 0)?.iter().next().is_some()),
            None => Ok(false),
        }
    }

    /// Writes properties of an instance. Omitted properties keep their values, also within embedded
    /// objects.
    pub(super) fn put(
        &self,
        path: &str,
        properties: &[(String, Value)],
        deadline: &Deadline<'_>,
    ) -> Result<(), ComError> {
        let object = self.object(path)?;
        let scope = self.scope_of(&object);
        for (name, value) in properties {
            self.set(&object, name, value, &scope, 0)?;
        }
        deadline.check()?;
        // SAFETY: as in `query`.
        unsafe {
            self.services.PutInstance(
                &object,
                WBEM_GENERIC_FLAG_TYPE(WBEM_FLAG_UPDATE_ONLY.0),
                None,
                None,
            )?;
        }
        Ok(())
    }

    /// Sets one property of an object in memory.
    fn set(
        &self,
        object: &IWbemClassObject,
        name: &str,
        value: &Value,
        scope: &Scope,
        depth: u32,
    ) -> Result<(), ComError> {
        if depth > MAX_DEPTH {
            return Err(ComError::Arguments("objects within objects without end".into()));
        }
        let wide = HSTRING::from(name);
        let (mut old, mut number) = (VARIANT::default(), 0);
        // SAFETY: COM writes into both results.
        unsafe { object.Get(&wide, 0, &raw mut old, Some(&raw mut number), None) }
            .map_err(|_| ComError::Arguments(format!("there is no property {name:?}")))?;
        let new = match (value, variant::held_object(&old)) {
            // Change the embedded object in place: a new object would lose the omitted properties.
            (Value::Object(changes), Some(held)) => {
                let inner: IWbemClassObject = held.cast()?;
                for (name, value) in changes.iter() {
                    self.set(&inner, name, value, scope, depth + 1)?;
                }
                old
            }
            _ => {
                let value = to_variant(value.clone(), CimType::from_number(number), scope)
                    .map_err(|e| ComError::Arguments(format!("property {name:?}: {e}")))?;
                variant::write(&value, self)?
            }
        };
        // SAFETY: this function owns the VARIANT; COM copies it.
        unsafe { object.Put(&wide, 0, &raw const new, 0)? };
        Ok(())
    }

    fn input(
        &self,
        class: &IWbemClassObject,
        method: &str,
        args: Vec<(String, Value)>,
    ) -> Result<Option<IWbemClassObject>, ComError> {
        let scope = self.scope_of(class);
        let mut signature: Option<IWbemClassObject> = None;
        // SAFETY: COM writes the one result that is asked for; the other may be null.
        unsafe {
            class.GetMethod(&HSTRING::from(method), 0, &raw mut signature, std::ptr::null_mut())?;
        }
        let Some(signature) = signature else {
            return match args.first() {
                None => Ok(None),
                Some((name, _)) => {
                    Err(ComError::Arguments(format!("{method} takes no argument {name:?}")))
                }
            };
        };
        // SAFETY: a plain call.
        let input = unsafe { signature.SpawnInstance(0)? };
        for (name, value) in args {
            let wide = HSTRING::from(name.as_str());
            let mut number = 0;
            let mut unset = VARIANT::default();
            // SAFETY: COM writes into both results.
            unsafe { signature.Get(&wide, 0, &raw mut unset, Some(&raw mut number), None) }
                .map_err(|_| ComError::Arguments(format!("{method} takes no argument {name:?}")))?;
            let cim = CimType::from_number(number);
            let value = self.with_texts(value, cim)?;
            let value = to_variant(value, cim, &scope)
                .map_err(|e| ComError::Arguments(format!("argument {name:?} of {method}: {e}")))?;
            let value = variant::write(&value, self)?;
            // SAFETY: this function owns the VARIANT; COM copies it.
            unsafe { input.Put(&wide, 0, &raw const value, 0)? };
        }
        Ok(Some(input))
    }

    /// Converts objects for a text parameter to the text of embedded instances.
    fn with_texts(&self, value: Value, cim: CimType) -> Result<Value, ComError> {
        if cim.base != BaseType::Text {
            return Ok(value);
        }
        Ok(match value {
            Value::Object(object) => Value::Str(self.text_of(&object)?),
            Value::Array(items) => {
                let each = |item| self.with_texts(item, CimType { array: false, ..cim });
                Value::Array(items.into_iter().map(each).collect::<Result<_, _>>()?)
            }
            other => other,
        })
    }

    /// The text of an embedded instance, created as in Microsoft's samples. It takes the instance
    /// that the object was read from, or a new one of its class, sets the values that differ, and
    /// lets WMI write the text. All other properties therefore keep their values and exact types.
    pub(super) fn text_of(&self, object: &Object) -> Result<String, ComError> {
        let (instance, before) = if object.path.is_empty() {
            let class = self.object(&object.class)?;
            // SAFETY: a plain call.
            (unsafe { class.SpawnInstance(0)? }, Object::default())
        } else {
            let instance = self.object(&object.path)?;
            let before = self.read(&instance, 0)?;
            (instance, before)
        };
        let scope = self.scope_of(&instance);
        for (name, value) in object.iter().filter(|(name, value)| before.get(name) != *value) {
            self.set(&instance, name, value, &scope, 0)?;
        }
        match own_text(&instance) {
            Ok(text) => Ok(text),
            Err(e) => {
                tracing::debug!(error = %e, "WMI gives no text of an instance; it is written here");
                let whole = self.read(&instance, 0)?;
                Ok(embedded::to_text_as(&whole, |name| type_name(&instance, name)))
            }
        }
    }

    /// The server and namespace of an object, with the machine's name in WMI's own spelling.
    fn scope_of(&self, object: &IWbemClassObject) -> Scope {
        match self.system_text(object, "__SERVER") {
            Some(server) if !server.is_empty() => Scope { server, ..self.scope.clone() },
            _ => self.scope.clone(),
        }
    }

    fn system_text(&self, object: &IWbemClassObject, name: &str) -> Option<String> {
        let mut value = VARIANT::default();
        // SAFETY: COM writes into the result.
        unsafe { object.Get(&HSTRING::from(name), 0, &raw mut value, None, None).ok()? };
        match variant::read(&value, self).ok()? {
            super::cim::Variant::Text(text) => Some(text),
            _ => None,
        }
    }

    fn read(&self, from: &IWbemClassObject, depth: u32) -> Result<Object, ComError> {
        if depth > MAX_DEPTH {
            return Err(ComError::Arguments("objects within objects without end".into()));
        }
        let class = self.system_text(from, "__CLASS").unwrap_or_default();
        let path = self.system_text(from, "__RELPATH").unwrap_or_default();
        let scope = self.scope_of(from);
        let inner = NestedObjects { session: self, depth: depth + 1 };
        let mut object = Object::new(class, path);
        // SAFETY: enumeration within one thread; COM writes into all four results. The name of the
        // previous iteration is freed before the next one is written.
        unsafe { from.BeginEnumeration(WBEM_FLAG_NONSYSTEM_ONLY.0)? };
        loop {
            let (mut name, mut value, mut number) = (BSTR::new(), VARIANT::default(), 0);
            // SAFETY: as above.
            unsafe {
                from.Next(0, &raw mut name, &raw mut value, &raw mut number, std::ptr::null_mut())?;
            }
            // The status for "no more" is not a failure, so only the missing name indicates the
            // end.
            if name.is_empty() {
                break;
            }
            let name = name.display().to_string();
            let read = variant::read(&value, &inner)?;
            let value = to_value(read, CimType::from_number(number), &scope)
                .map_err(|e| ComError::Arguments(format!("property {name:?}: {e}")))?;
            object.set(&name, value);
        }
        // SAFETY: ends what was begun above.
        unsafe { from.EndEnumeration()? };
        Ok(object)
    }

    fn make(&self, object: &Object) -> Result<IUnknown, ComError> {
        let class = self.object(&object.class)?;
        let scope = self.scope_of(&class);
        // SAFETY: a plain call.
        let instance = unsafe { class.SpawnInstance(0)? };
        for (name, value) in object.iter().filter(|(_, v)| **v != Value::Null) {
            let wide = HSTRING::from(name);
            let (mut unset, mut number) = (VARIANT::default(), 0);
            // SAFETY: as in `input`.
            unsafe { class.Get(&wide, 0, &raw mut unset, Some(&raw mut number), None)? };
            let value = to_variant(value.clone(), CimType::from_number(number), &scope)
                .map_err(|e| ComError::Arguments(format!("property {name:?}: {e}")))?;
            let value = variant::write(&value, self)?;
            // SAFETY: as in `input`.
            unsafe { instance.Put(&wide, 0, &raw const value, 0)? };
        }
        Ok(instance.cast()?)
    }
}

/// The text that WMI itself writes for an instance.
fn own_text(instance: &IWbemClassObject) -> windows::core::Result<String> {
    // SAFETY: the thread has entered COM; the instance lives until the call returns.
    unsafe {
        let source: IWbemObjectTextSrc =
            CoCreateInstance(&WbemObjectTextSrc, None, CLSCTX_INPROC_SERVER)?;
        Ok(source
            .GetText(0, instance, WMI_OBJ_TEXT_WMI_DTD_2_0.0.cast_unsigned(), None)?
            .display()
            .to_string())
    }
}

fn type_name(instance: &IWbemClassObject, name: &str) -> Option<&'static str> {
    let (mut value, mut number) = (VARIANT::default(), 0);
    // SAFETY: COM writes into both results.
    unsafe { instance.Get(&HSTRING::from(name), 0, &raw mut value, Some(&raw mut number), None) }
        .ok()?;
    CimType::from_number(number).base.name()
}

enum FetchStatus {
    Some,
    Nothing,
    End,
}

/// Reads and creates the objects within an object, with their nesting depth.
struct NestedObjects<'a> {
    session: &'a Session,
    depth: u32,
}

impl Objects for NestedObjects<'_> {
    fn read(&self, unknown: &IUnknown) -> windows::core::Result<Object> {
        self.session.read(&unknown.cast()?, self.depth).map_err(as_com)
    }
    fn make(&self, object: &Object) -> windows::core::Result<IUnknown> {
        self.session.make(object).map_err(as_com)
    }
}

impl Objects for Session {
    fn read(&self, unknown: &IUnknown) -> windows::core::Result<Object> {
        Session::read(self, &unknown.cast()?, 1).map_err(as_com)
    }
    fn make(&self, object: &Object) -> windows::core::Result<IUnknown> {
        Session::make(self, object).map_err(as_com)
    }
}

/// Maximum time for connecting (`WBEM_FLAG_CONNECT_USE_MAX_WAIT`).
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use super::super::apartment::Com;
    use super::*;

    /// Windows writes this text itself. On Wine, which does not, Outrider's own text uses the types
    /// of the class.
    #[test]
    fn the_text_of_an_instance_is_whole_and_has_what_was_changed() {
        let _com = Com::enter().expect("COM");
        let session = Session::open(r"root\cimv2").expect("every Windows has it");
        let never = || false;
        let deadline =
            Deadline { until: Instant::now() + Duration::from_secs(30), cancelled: &never };
        let wql = "SELECT * FROM Win32_Processor";
        let mut processor = session.query(wql, &deadline).expect("one").remove(0);
        let caption = processor.str("Manufacturer").expect("a name").to_owned();
        processor.set("Manufacturer", "a < b & \"c\"");
        let text = session.text_of(&processor).expect("a text");
        let read = embedded::from_text(&text).expect("an instance");
        assert_eq!(read.class, "Win32_Processor");
        assert_eq!(read.str("Manufacturer"), Some("a < b & \"c\""), "{text}");
        assert_ne!(read.str("Manufacturer"), Some(caption.as_str()));
        assert_eq!(
            read.str("DeviceID"),
            processor.str("DeviceID"),
            "what was not changed is there, too"
        );
        assert!(text.contains("TYPE=\"uint16\""), "widths are those of the class: {text}");
        let before = session.get(&processor.path).expect("still there");
        assert_eq!(before.str("Manufacturer"), Some(caption.as_str()), "only the text was changed");
        let odd = processor.with("NoSuchProperty", "x");
        assert!(matches!(session.text_of(&odd), Err(ComError::Arguments(_))));
    }
}
