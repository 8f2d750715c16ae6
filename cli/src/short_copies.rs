//! `memcpy` and `memcmp` for the static x86-64 binary. `build.rs` links them in front of musl's.
//!
//! musl copies with string instructions, whose start takes longer than a short copy, and compares
//! byte by byte. With ids and names in ordered maps, that took a tenth of each component's CPU time.
//! They are in assembly, because a compiler may turn such a loop into a call of the same function.

#![expect(unsafe_code, reason = "these functions replace two of the C library's")]

// SAFETY: both follow the System V calling convention, and access only the `rdx` bytes at `rdi` and
// `rsi`. Where the length is no multiple of the width, the last access overlaps the one before it.
std::arch::global_asm!(
    "
    .text
    .p2align 4
    .globl __wrap_memcpy
__wrap_memcpy:
    cmp rdx, 1024
    jae __real_memcpy
    mov rax, rdi
    cmp edx, 16
    jb 3f
    sub edx, 16
    xor ecx, ecx
2:  movups xmm0, [rsi + rcx]
    movups [rdi + rcx], xmm0
    add ecx, 16
    cmp ecx, edx
    jb 2b
    movups xmm0, [rsi + rdx]
    movups [rdi + rdx], xmm0
    ret
3:  cmp edx, 8
    jb 4f
    mov rcx, [rsi]
    mov rsi, [rsi + rdx - 8]
    mov [rdi], rcx
    mov [rdi + rdx - 8], rsi
    ret
4:  cmp edx, 4
    jb 6f
    mov ecx, [rsi]
    mov esi, [rsi + rdx - 4]
    mov [rdi], ecx
    mov [rdi + rdx - 4], esi
    ret
5:  movzx ecx, byte ptr [rsi + rdx]
    mov [rdi + rdx], cl
6:  sub edx, 1
    jae 5b
    ret

    .p2align 4
    .globl __wrap_memcmp
__wrap_memcmp:
    xor ecx, ecx
    cmp rdx, 8
    jb 5f
    sub rdx, 8
2:  mov rax, [rdi + rcx]
    mov r8, [rsi + rcx]
    cmp rax, r8
    jne 3f
    add rcx, 8
    cmp rcx, rdx
    jb 2b
    mov rax, [rdi + rdx]
    mov r8, [rsi + rdx]
3:  bswap rax
    bswap r8
    cmp rax, r8
    seta al
    movzx eax, al
    sbb eax, 0
    ret
4:  movzx eax, byte ptr [rdi + rcx]
    movzx r8d, byte ptr [rsi + rcx]
    inc ecx
    sub eax, r8d
    jne 6f
5:  cmp ecx, edx
    jb 4b
    xor eax, eax
6:  ret
    "
);

#[cfg(test)]
mod tests {
    std::arch::global_asm!(".globl __real_memcpy", "__real_memcpy: jmp memcpy@PLT");

    unsafe extern "C" {
        fn __wrap_memcpy(to: *mut u8, from: *const u8, len: usize) -> *mut u8;
        fn __wrap_memcmp(a: *const u8, b: *const u8, len: usize) -> i32;
    }

    #[test]
    fn every_length_is_copied_and_compared_as_by_the_c_library() {
        let source = Vec::from_iter((1..=251).cycle().take(1200));
        for len in 0..1100 {
            let (from, at) = (&source[len % 7..][..len], 16 + len % 17);
            let (mut copy, mut expected) = ([0; 1200], [0; 1200]);
            expected[at..][..len].copy_from_slice(from);
            let to = copy[at..].as_mut_ptr();
            // SAFETY: both have `len` bytes.
            assert_eq!(unsafe { __wrap_memcpy(to, from.as_ptr(), len) }, to);
            assert_eq!(copy, expected, "{len}");
            // Each change comes before the previous one, and the first lies outside.
            for changed in (0..=len).rev() {
                copy[at + changed] ^= 0x81;
                // SAFETY: as above.
                let order = unsafe { __wrap_memcmp(copy[at..].as_ptr(), from.as_ptr(), len) };
                assert_eq!(
                    order.cmp(&0),
                    copy[at..][..len].cmp(from),
                    "{len} {changed}"
                );
            }
        }
    }
}
