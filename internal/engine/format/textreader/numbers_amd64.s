#include "textflag.h"

// FILL sets each eight bytes of y to a constant. X is the lower half of y.
#define FILL(constant, x, y) \
	MOVQ         $constant, AX; \
	VMOVQ        AX, x;         \
	VPBROADCASTQ x, y

// LOAD reads the cells of two rows. The register places receives the offsets of the separators before and after each
// cell, and words receives each cell's first eight bytes. A csvRowSpan has 12 bytes.
#define LOAD(row, places, words) \
	MOVL    row(SI), AX;                    \
	MOVL    row+12(SI), BX;                 \
	VMOVQ   (R8)(AX*4), places;             \
	VPINSRQ $1, (R8)(BX*4), places, places; \
	MOVL    (R8)(AX*4), AX;                 \
	MOVL    (R8)(BX*4), BX;                 \
	INCL    AX;                             \
	INCL    BX;                             \
	VMOVQ   (R9)(AX*1), words;              \
	VPINSRQ $1, (R9)(BX*1), words, words

// tinyNumbersAVX2 performs the steps of parseTinyNumbersGeneric for four cells at a time, one in each 64-bit lane.
//
// func tinyNumbersAVX2(values *uint64, n int, rows *csvRowSpan, ends *uint32, text *byte, float bool) int
TEXT ·tinyNumbersAVX2(SB), NOSPLIT, $0-56
	MOVQ    values+0(FP), DI
	MOVQ    rows+16(FP), SI
	MOVQ    ends+24(FP), R8
	MOVQ    text+32(FP), R9
	MOVBLZX float+40(FP), R10
	XORQ    CX, CX
	VPXOR   Y7, Y7, Y7
	FILL(0x3030303030303030, X8, Y8)   // zeros
	FILL(0x1e1e1e1e1e1e1e1e, X9, Y9)   // points
	FILL(0x0909090909090909, X10, Y10)
	FILL(0x010a010a010a010a, X11, Y11) // joins two digits
	FILL(0x0001006400010064, X12, Y12) // joins four
	FILL(0x0001271000012710, X13, Y13) // joins eight
	FILL(9, X14, Y14)

next:
	LOAD(0, X0, X1)
	LOAD(24, X2, X3)
	VINSERTI128 $1, X2, Y0, Y0
	VINSERTI128 $1, X3, Y1, Y1

	// Y0 becomes the number of bits after a cell. Y6 collects bits for the cells that don't fit.
	VPSRLQ $32, Y0, Y2
	VPSUBD Y2, Y0, Y0
	VPADDD Y14, Y0, Y0
	VPSLLQ $32, Y0, Y0
	VPSRLQ $29, Y0, Y0
	VPSRLQ $6, Y0, Y6

	// A first zero must be the whole cell, or come before the point.
	VPXOR    Y8, Y1, Y1
	VPCMPEQB Y7, Y1, Y2
	VPCMPEQB Y9, Y1, Y3
	VPSRLQ   $8, Y3, Y3
	VPANDN   Y2, Y3, Y2
	VPSLLQ   $56, Y2, Y2
	VPSRLQ   $48, Y2, Y2
	VPSLLVQ  Y0, Y2, Y2
	VPOR     Y2, Y6, Y6
	VPSLLVQ  Y0, Y1, Y1
	TESTL    R10, R10
	JZ       join

	// The digits before the first point move over it. Y3 gets the divisor's digits: a one at the point.
	VPCMPEQB  Y9, Y1, Y3
	VPSRLQ    $56, Y3, Y2
	VPOR      Y2, Y6, Y6
	VPSUBQ    Y3, Y7, Y2
	VPOR      Y3, Y2, Y2
	VPSLLQ    $8, Y2, Y2     // the bytes after the point
	VPCMPEQQ  Y7, Y3, Y4
	VPOR      Y4, Y2, Y2     // or all bytes
	VPSLLQ    $8, Y1, Y5
	VPBLENDVB Y2, Y1, Y5, Y1
	VPSLLQ    $56, Y4, Y4
	VPOR      Y4, Y3, Y3
	VPABSB    Y3, Y3

join:
	VPSUBUSB   Y10, Y1, Y2
	VPOR       Y2, Y6, Y6
	VPMADDUBSW Y11, Y1, Y1
	VPMADDUBSW Y11, Y3, Y3
	VPMADDWD   Y12, Y1, Y1
	VPMADDWD   Y12, Y3, Y3
	VPACKUSDW  Y3, Y1, Y1
	VPMADDWD   Y13, Y1, Y1
	VPERMQ     $0xd8, Y1, Y1 // four numbers, and four divisors
	VPMOVZXDQ  X1, Y2
	JZ         store

	VEXTRACTI128 $1, Y1, X3
	VCVTDQ2PD    X1, Y2
	VCVTDQ2PD    X3, Y3
	VDIVPD       Y3, Y2, Y2

store:
	VMOVDQU   Y2, (DI)(CX*8)
	VPCMPEQQ  Y7, Y6, Y6
	VMOVMSKPD Y6, AX
	XORL      $15, AX
	JNZ       stop
	ADDQ      $48, SI
	ADDQ      $4, CX
	CMPQ      CX, n+8(FP)
	JLT       next
	JMP       done

stop:
	TZCNTL AX, AX
	ADDQ   AX, CX

done:
	MOVQ CX, ret+48(FP)
	VZEROUPPER
	RET
