//! Quantized vectors and the HNSW graph of AiKv.
#![forbid(unsafe_code)]
