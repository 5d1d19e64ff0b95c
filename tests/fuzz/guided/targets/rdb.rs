#![no_main]
libfuzzer_sys::fuzz_target!(|input| aikv_fuzz::rdb(input));
