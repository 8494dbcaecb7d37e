/* The probe guest's image: identity-mapped at 2 MiB, entered at its ELF entry in 64-bit mode (Linux boot protocol)
   or at the address in its PVH note in 32-bit mode. One writable, executable segment: the guest protects nothing from itself. */
ENTRY(linux_entry)

PHDRS
{
    image PT_LOAD FLAGS(7);
    note PT_NOTE FLAGS(4);
}

SECTIONS
{
    . = 0x200000;
    .boot : { KEEP(*(.boot)) } :image
    .note.Xen : ALIGN(4) { KEEP(*(.note.Xen)) } :image :note
    .text : { *(.text .text.*) } :image
    .rodata : ALIGN(16) { *(.rodata .rodata.*) } :image
    .got : ALIGN(8) { *(.got .got.*) } :image
    .data : ALIGN(4096) { KEEP(*(.tables)) *(.data .data.*) } :image
    .bss : ALIGN(4096) { *(.bss .bss.*) *(COMMON) } :image
    . = ALIGN(4096);
    image_end = .;

    /DISCARD/ : { *(.eh_frame .eh_frame_hdr .gcc_except_table .gcc_except_table.* .comment .note.gnu.* .note.GNU-stack .interp .dynamic .dynsym .dynstr .hash .gnu.hash) }
}
