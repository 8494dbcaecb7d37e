//! Makes the emulated host's KVM intercept every write of a guest to CR8.
//!
//! When QEMU (7.2 to 11.1) executes such a write for a nested guest, it raises a pending interrupt without holding its big lock,
//! and aborts. OVMF's interrupt handler writes CR8. KVM starts each vCPU with the intercept on, and drops it only in the optional
//! hook `update_cr8_intercept`. No module parameter disables the hook, so the host's copy of `kvm-amd.ko` loses the relocation
//! that sets it. Real hosts need none of this.

use std::ops::Range;

use object::LittleEndian as LE;
use object::elf::{FileHeader64, Rela64, SHT_SYMTAB};
use object::read::elf::{FileHeader, Rela, SectionHeader, Sym};

/// The name of the module.
pub(crate) const MODULE: &str = "kvm_amd";
/// KVM's table of hooks for AMD processors.
const TABLE: &str = "svm_x86_ops";
const HOOK: &str = "svm_update_cr8_intercept";

/// The end of a signed module (`include/linux/module_signature.h`).
const SIGNATURE_MARK: &[u8] = b"~Module signature appended~\n";
/// The size of `struct module_signature`, which precedes the mark and ends with the signature's length.
const SIGNATURE_INFO_BYTES: usize = 12;
/// The bytes of an `Elf64_Rela` that hold its type. Type 0 is `R_X86_64_NONE`.
const RELOCATION_TYPE: Range<usize> = 8..12;

/// A copy of the module without the hook, and without its signature, which would no longer match.
///
/// # Errors
/// The reason why this module cannot be changed.
pub(crate) fn with_intercept(module: &[u8]) -> Result<Vec<u8>, String> {
    let mut changed = unsigned(module).ok_or("its signature is malformed")?.to_vec();
    match hook_relocations(&changed).map_err(|error| error.to_string())?[..] {
        [offset] => changed[offset..][RELOCATION_TYPE].fill(0),
        ref found => {
            let count = found.len();
            return Err(format!("{TABLE} refers to {HOOK} {count} times, expected once"));
        }
    }
    Ok(changed)
}

fn unsigned(module: &[u8]) -> Option<&[u8]> {
    let Some(signed) = module.strip_suffix(SIGNATURE_MARK) else {
        return Some(module);
    };
    let signature_bytes = u32::from_be_bytes(*signed.last_chunk()?) as usize;
    signed.get(..signed.len().checked_sub(SIGNATURE_INFO_BYTES + signature_bytes)?)
}

/// The file offsets of the relocations that write the hook's address into the table.
fn hook_relocations(elf: &[u8]) -> object::Result<Vec<usize>> {
    let sections = FileHeader64::<LE>::parse(elf)?.sections(LE, elf)?;
    let symbols = sections.symbols(LE, elf, SHT_SYMTAB)?;
    let named = |name: &str| {
        let mut all = symbols.enumerate();
        all.find(|(_, symbol)| symbols.symbol_name(LE, symbol) == Ok(name.as_bytes()))
    };
    let (Some((table_index, table)), Some((_, hook))) = (named(TABLE), named(HOOK)) else {
        return Ok(Vec::new());
    };
    let table_section = symbols.symbol_section(LE, table, table_index)?;
    let table_bytes = table.st_value(LE)..table.st_value(LE).saturating_add(table.st_size(LE));
    // A relocation names a static function by its section and an addend.
    let sets_hook = |relocation: &Rela64<LE>| {
        let symbol = relocation.symbol(LE, false);
        table_bytes.contains(&relocation.r_offset(LE))
            && symbol
                .and_then(|index| symbols.symbol(index).ok())
                .is_some_and(|symbol| {
                    symbol.st_shndx(LE) == hook.st_shndx(LE)
                        && symbol.st_value(LE).wrapping_add_signed(relocation.r_addend(LE))
                            == hook.st_value(LE)
                })
    };
    let mut offsets = Vec::new();
    for section in sections.iter() {
        if let Some((relocations, _)) = section.rela(LE, elf)?
            && Some(section.info_link(LE)) == table_section
        {
            let all = (section.sh_offset(LE) as usize..).step_by(size_of::<Rela64<LE>>());
            let found = all
                .zip(relocations)
                .filter(|(_, relocation)| sets_hook(relocation));
            offsets.extend(found.map(|(offset, _)| offset));
        }
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use drover_capabilities::{Capability, require};

    use super::*;
    use crate::{Kernel, cache_dir};

    #[test]
    fn the_distributions_module_loses_its_signature_and_one_relocation() {
        if !require(&[Capability::EmulatedHost]) {
            return;
        }
        let kernel = Kernel::get(&cache_dir().unwrap()).unwrap();
        let module = kernel.modules(&[MODULE]).unwrap().pop().unwrap().content;
        let changed = with_intercept(&module).unwrap();
        assert!(!changed.ends_with(SIGNATURE_MARK));
        let differences = module.iter().zip(&changed).filter(|(old, new)| old != new);
        // From R_X86_64_64 to R_X86_64_NONE.
        assert_eq!(differences.collect::<Vec<_>>(), [(&1, &0)]);
        // The section headers end the file.
        let header = FileHeader64::<LE>::parse(&changed[..]).unwrap();
        let headers_bytes = size_of_val(header.section_headers(LE, &changed[..]).unwrap());
        assert_eq!(header.e_shoff(LE) as usize + headers_bytes, changed.len());
    }

    #[test]
    fn other_files_are_rejected_with_the_reason() {
        let program = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert!(with_intercept(&program).unwrap_err().contains("0 times"));
        assert!(with_intercept(b"no module").unwrap_err().contains("ELF"));
        let too_long = [&[0xff; SIGNATURE_INFO_BYTES], SIGNATURE_MARK].concat();
        assert!(with_intercept(&too_long).unwrap_err().contains("signature"));
    }
}
