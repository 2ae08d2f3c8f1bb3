//! The shorthand for one gRPC call.

/// Makes one call to a service, by default `OperatorClient`. Each attempt gets a copy of
/// the request.
macro_rules! ask {
    ($operator:ident, $method:ident, $request:expr) => {
        ask!($operator, OperatorClient, $method, $request)
    };
    ($operator:ident, $client:ident, $method:ident, $request:expr) => {{
        let request = $request;
        $operator
            .call(|channel| {
                let mut client =
                    $client::new(channel).max_decoding_message_size($crate::MAX_REPLY_BYTES);
                let request = request.clone();
                async move { client.$method(request).await }
            })
            .await
    }};
}

pub(crate) use ask;
