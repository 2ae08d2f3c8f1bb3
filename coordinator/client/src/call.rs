//! The shorthand for one gRPC call.

/// Makes a call that reads or is idempotent, by default to `OperatorClient`.
macro_rules! ask {
    ($($call:tt)*) => { $crate::call::send!(AtLeastOnce, $($call)*) };
}

/// Makes a call that a repetition would carry out twice, or refuse although it has succeeded.
macro_rules! ask_once {
    ($($call:tt)*) => { $crate::call::send!(AtMostOnce, $($call)*) };
}

/// Each attempt gets a copy of the request.
macro_rules! send {
    ($delivery:ident, $operator:ident, $method:ident, $request:expr) => {
        $crate::call::send!($delivery, $operator, OperatorClient, $method, $request)
    };
    ($delivery:ident, $operator:ident, $client:ident, $method:ident, $request:expr) => {{
        let request = $request;
        $operator
            .call($crate::Delivery::$delivery, |channel| {
                let mut client =
                    $client::new(channel).max_decoding_message_size($crate::MAX_REPLY_BYTES);
                let request = request.clone();
                async move { client.$method(request).await }
            })
            .await
    }};
}

pub(crate) use {ask, ask_once, send};
