//! Runs `import` with cargo-fuzz.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| taffrail_fuzz::import(input));
