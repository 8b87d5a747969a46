//! Calls the brokers' asynchronous clients from blocking code.

use std::pin::{Pin, pin};

use tokio::runtime::Runtime;

/// As [`Runtime::block_on`], which would compile both schedulers again for each type of future.
pub(crate) fn block_on<T>(runtime: &Runtime, future: impl Future<Output = T>) -> T {
    // The clients' futures are large, and each move would copy one on the stack.
    let (future, mut output) = (Box::pin(future), None);
    runtime.block_on::<Pin<&mut dyn Future<Output = ()>>>(pin!(async { output = Some(future.await) }));
    output.expect("the future has completed")
}
