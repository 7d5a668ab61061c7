//! The features of this machine's processor that decide which cipher is fastest.

/// The instructions that a processor has for AES.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AesInstructions {
    /// AES runs in software, as on a Raspberry Pi 4.
    Missing,
    /// AES rounds, but no carry-less multiplication for GCM's tag. Some models of virtual processors are like this.
    RoundsOnly,
    /// Everything that AES-GCM needs.
    Complete,
}

/// Returns the AES instructions of this machine.
pub fn aes_instructions() -> AesInstructions {
    let [has_rounds, has_multiplication] = cfg_select! {
        target_arch = "x86_64" => {
            [std::arch::is_x86_feature_detected!("aes"), std::arch::is_x86_feature_detected!("pclmulqdq")]
        }
        target_arch = "aarch64" => {
            [std::arch::is_aarch64_feature_detected!("aes"), std::arch::is_aarch64_feature_detected!("pmull")]
        }
        _ => [false, false],
    };

    match (has_rounds, has_multiplication) {
        (false, _) => AesInstructions::Missing,
        (true, false) => AesInstructions::RoundsOnly,
        (true, true) => AesInstructions::Complete,
    }
}
