// Each rule matches harmless text that the generated histories write.
import "elf"
import "hash"
import "math"
import "pe"

private rule has_header { condition: uint16(0) == 0x5a4d }

rule plain { strings: $a = "stand-in tool" condition: $a }
rule wide_text { strings: $a = "wide Tool" wide nocase condition: $a }
rule masked { strings: $a = "masked tool" xor(1-8) condition: $a }
rule expression { strings: $a = /token=[0-9]{4,6};/ condition: $a and filesize > 2KB }
rule wildcards { strings: $a = { 68 65 78 ?? 3? [2-4] ( 41 | 42 ) } condition: $a }
rule far_apart {
    strings:
        $a = { 46 52 4F 4D 3? // FROM
               [-] ?1 54 4F 21 }
    condition: $a
}
rule bounded_jump { strings: $a = { 46 52 4F 4D [5000-7000] 54 4F 21 } condition: $a }
rule counted { strings: $a = "again," condition: #a == 1200 }
rule at_the_end { strings: $a = "the end" condition: $a at filesize - 7 }
rule last_bytes { condition: uint32be(filesize - 4) == 0x20656e64 }
rule both { strings: $a = "stand-in tool" condition: has_header and $a }
rule neither { strings: $a = "stand-in tool" condition: has_header and not $a }
rule empty { condition: filesize == 0 }
rule random { condition: filesize < 3KB and math.entropy(0, filesize) > 7.5 }
rule hashed { condition: filesize < 10 and hash.md5(0, filesize) == "900150983cd24fb0d6963f7d28e17f72" }
rule windows_program { condition: pe.is_pe and pe.machine == pe.MACHINE_I386 }
rule linux_program { condition: elf.type == elf.ET_EXEC and elf.machine == elf.EM_X86_64 }
