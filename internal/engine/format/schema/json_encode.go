package schema

import (
	"errors"
	"math"
	"math/big"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"
	"unsafe"

	"github.com/millrace/millrace/internal/engine/format"
)

// This file writes the scalar values that the Avro and Protobuf decoders share, as JSON that package textreader parses
// back without loss. These functions run for every value, so they append to a buffer and have fast paths.

// maxDecimalDigits limits both the size in bytes and the scale of a decimal, because converting a decimal to text
// takes quadratic time.
const maxDecimalDigits = 1000

var (
	errNotUTF8        = errors.New("a string is not UTF-8")
	errDecimalTooLong = errors.New("a decimal has too many digits")
)

// appendJSONString appends text as a JSON string, and fails if it is not UTF-8. Plain ASCII is copied directly.
func appendJSONString(to, text []byte) ([]byte, error) {
	for _, c := range text {
		if c >= ' ' && c < utf8.RuneSelf && c != '"' && c != '\\' {
			continue
		}
		if !utf8.Valid(text) {
			return to, errNotUTF8
		}
		return format.AppendJSONString(to, unsafe.String(&text[0], len(text))), nil
	}
	return append(append(append(to, '"'), text...), '"'), nil
}

// appendJSONFloat appends a number, or a string for NaN and the infinities. A FLOAT is printed with the precision of a
// DOUBLE, so that the text has the same value in both types.
func appendJSONFloat(to []byte, f float64) []byte {
	if cents := math.Round(f * 100); cents/100 == f && cents > 0 && cents < 1e14 { // fast path for values with two decimals
		return appendTwoDigits(append(strconv.AppendInt(to, int64(cents)/100, 10), '.'), int64(cents)%100)
	}
	if math.IsNaN(f) || math.IsInf(f, 0) {
		return append(strconv.AppendFloat(append(to, '"'), f, 'g', -1, 64), '"')
	}
	return format.AppendJSONFloat(to, f)
}

// appendTwoDigits appends two digits.
func appendTwoDigits[N int | int64](to []byte, n N) []byte {
	return append(to, '0'+byte(n/10), '0'+byte(n%10))
}

// appendJSONTimestamp appends a timestamp in UTC. The text includes the time zone only if zoned is true. The function
// is three times as fast as Time.AppendFormat.
func appendJSONTimestamp(to []byte, at time.Time, zoned bool) []byte {
	year, month, day := at.UTC().Date()
	to = append(to, '"')
	if year < 0 || year > 9999 {
		to = strconv.AppendInt(to, int64(year), 10)
	} else {
		to = appendTwoDigits(appendTwoDigits(to, year/100), year%100)
	}

	hour, minute, second := at.UTC().Clock()
	to = appendTwoDigits(append(appendTwoDigits(append(to, '-'), int(month)), '-'), day)
	to = appendTwoDigits(append(appendTwoDigits(append(appendTwoDigits(append(to, 'T'), hour), ':'), minute), ':'), second)

	// Write the fraction in groups of three digits, and omit trailing groups of zeros.
	if at.Nanosecond() > 0 {
		to = append(to, '.')
	}
	for nanos := at.Nanosecond(); nanos > 0; nanos = nanos % 1e6 * 1e3 {
		to = appendTwoDigits(append(to, '0'+byte(nanos/1e8)), nanos/1e6%100)
	}
	if zoned {
		to = append(to, 'Z')
	}
	return append(to, '"')
}

// appendDecimal appends a number whose unscaled value is big-endian, in two's complement.
func appendDecimal(to, unscaled []byte, scale int64) ([]byte, error) {
	if len(unscaled) > maxDecimalDigits || scale > maxDecimalDigits || scale < -maxDecimalDigits {
		return to, errDecimalTooLong
	}

	start := len(to)
	negative := len(unscaled) > 0 && unscaled[0] >= 0x80
	var n int64
	if negative {
		start += len("-")
		n = -1
	}

	// Write the unscaled integer. For a negative number, n starts as all ones, which extends the sign.
	if len(unscaled) <= 8 {
		for _, b := range unscaled {
			n = n<<8 | int64(b)
		}
		to = strconv.AppendInt(to, n, 10)
	} else {
		sign := new(big.Int).Lsh(big.NewInt(n), uint(8*len(unscaled)))
		to = sign.Add(sign, new(big.Int).SetBytes(unscaled)).Append(to, 10)
	}

	// Apply the scale. For example, 5 becomes 5e2 with the scale -2, and 0.05 with the scale 2.
	switch {
	case scale < 0:
		return strconv.AppendInt(append(to, 'e'), -scale, 10), nil
	case scale == 0:
		return to, nil
	}
	for len(to)-start <= int(scale) {
		to = slices.Insert(to, start, '0')
	}
	return slices.Insert(to, len(to)-int(scale), '.'), nil
}
