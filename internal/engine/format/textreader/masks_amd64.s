#include "textflag.h"

// MATCH sets one bit of out for each of the 64 bytes in Y3 and Y4 that equals pattern's byte.
#define MATCH(pattern, out) \
	VPCMPEQB  pattern, Y3, Y5; \
	VPCMPEQB  pattern, Y4, Y6; \
	VPMOVMSKB Y5, out;         \
	VPMOVMSKB Y6, DX;          \
	SHLQ      $32, DX;         \
	ORQ       DX, out

// classifyAVX2 is classifyBytesGeneric for 64 bytes at a time. Y0, Y1 and Y2 hold the delimiter, the newline and the
// quote in every byte. Each iteration stores one maskWord of 24 bytes.
//
// func classifyAVX2(text *byte, n int, words *maskWord, delimiter, newline, quote byte) (quotes, high uint64)
TEXT ·classifyAVX2(SB), NOSPLIT, $0-48
	MOVQ         text+0(FP), SI
	MOVQ         n+8(FP), CX
	MOVQ         words+16(FP), DI
	MOVBLZX      delimiter+24(FP), AX
	VMOVD        AX, X0
	VPBROADCASTB X0, Y0
	MOVBLZX      newline+25(FP), AX
	VMOVD        AX, X1
	VPBROADCASTB X1, Y1
	MOVBLZX      quote+26(FP), AX
	VMOVD        AX, X2
	VPBROADCASTB X2, Y2
	XORQ         R9, R9     // all quotes
	VPXOR        Y7, Y7, Y7 // all bytes

next:
	VMOVDQU (SI), Y3
	VMOVDQU 32(SI), Y4
	VPOR    Y3, Y7, Y7
	VPOR    Y4, Y7, Y7
	MATCH(Y0, AX)
	MATCH(Y1, BX)
	MATCH(Y2, R8)
	ORQ     BX, AX
	ORQ     R8, R9
	MOVQ    AX, 0(DI)
	MOVQ    BX, 8(DI)
	MOVQ    R8, 16(DI)
	ADDQ    $64, SI
	ADDQ    $24, DI
	DECQ    CX
	JNZ     next

	VPMOVMSKB Y7, AX
	MOVQ      R9, quotes+32(FP)
	MOVQ      AX, high+40(FP)
	VZEROUPPER
	RET

// PLACE writes the text offset of the lowest set bit of AX, and clears that bit.
#define PLACE(at) \
	TZCNTQ AX, DX;     \
	BLSRQ  AX, AX;     \
	ADDL   BX, DX;     \
	MOVL   DX, at(R8)

// placesBMI writes several offsets at a time, because a branch for each bit would cost more than the surplus writes.
// Later offsets overwrite the surplus ones.
//
// func placesBMI(mask *uint64, n int, places *uint32, base uint32) int
TEXT ·placesBMI(SB), NOSPLIT, $0-40
	MOVQ mask+0(FP), SI
	MOVQ n+8(FP), CX
	MOVQ places+16(FP), DI
	MOVL base+24(FP), BX

next:
	MOVQ    (SI), AX
	POPCNTQ AX, R9
	MOVQ    DI, R8
	LEAQ    (DI)(R9*4), DI
	PLACE(0)
	PLACE(4)

more:
	TESTQ AX, AX
	JZ    done
	PLACE(8)
	PLACE(12)
	PLACE(16)
	PLACE(20)
	PLACE(24)
	PLACE(28)
	PLACE(32)
	PLACE(36)
	ADDQ  $32, R8
	JMP   more

done:
	ADDL $64, BX
	ADDQ $24, SI
	DECQ CX
	JNZ  next

	SUBQ places+16(FP), DI
	SHRQ $2, DI
	MOVQ DI, ret+32(FP)
	RET
