//! Tests of the JSON, protobuf and RecordIO codecs through their public interface.

mod compat;
mod generate;
mod leniency;
mod limits;
mod recordio;
mod round_trip;
