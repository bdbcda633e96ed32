package output

import (
	"bytes"
	"encoding/hex"
	"errors"
	"io"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// readAll returns the frames before the first error, with an empty frame after each output. It reads step bytes at
// a time.
func readAll(r *Reader, step int) (frames [][]byte, _ error) {
	for buffer := make([]byte, step); ; {
		if _, err := r.Frame(); err == io.EOF {
			return frames, nil
		} else if err != nil {
			return frames, err
		}
		var frame bytes.Buffer
		_, err := io.CopyBuffer(struct{ io.Writer }{&frame}, r, buffer)
		if frames = append(frames, frame.Bytes()); err != nil {
			return frames, err
		}
	}
}

func inline(t *testing.T, data []byte) *Reader {
	return NewReader(t.Context(), nil, "", bytes.NewReader(data), 0)
}

func encode(t testing.TB, compress bool, frames [][]byte) []byte {
	var stored bytes.Buffer
	w := Writer{To: &stored, Compress: compress}
	for _, frame := range frames {
		if err := w.Frame(frame[:len(frame)/3], nil, frame[len(frame)/3:]); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Flush(); err != nil || w.Size() != int64(stored.Len()) {
		t.Fatalf("the size is %d of %d bytes: %v", w.Size(), stored.Len(), err)
	}
	return stored.Bytes()
}

func text(n int) []byte { return bytes.Repeat([]byte("0123456789"), n/10+1)[:n] }

func noise(n int) []byte {
	b := make([]byte, n)
	rand.NewChaCha8([32]byte{}).Read(b)
	return b
}

func equal(a, b [][]byte) bool { return slices.EqualFunc(a, b, bytes.Equal) }

func TestFramesComeBackAsWritten(t *testing.T) {
	for _, size := range []int{1, minCompressBytes, pieceBytes - 1, pieceBytes, pieceBytes + 1, 3 * pieceBytes, FlushBytes + 7} {
		want := [][]byte{text(size), noise(size), nil, slices.Concat(noise(size), text(size)), nil}
		for _, compress := range []bool{false, true} {
			data := encode(t, compress, want)
			for _, step := range []int{1000, pieceBytes, 1 << 20} {
				if got, err := readAll(inline(t, data), step); err != nil || !equal(got, want) {
					t.Errorf("size %d, compress %v, step %d: got %d other frames, %v", size, compress, step, len(got), err)
				}
			}
			if n, err := Count(data); n != 2 || err != nil {
				t.Errorf("size %d, compress %v: got %d outputs, %v; want 2", size, compress, n, err)
			}
		}
	}
}

func TestOnlySmallerPiecesAreCompressed(t *testing.T) {
	if n := len(encode(t, true, [][]byte{text(pieceBytes)})); n > 100 {
		t.Errorf("repeated text takes %d bytes", n)
	}
	if random := noise(pieceBytes); !bytes.Equal(encode(t, true, [][]byte{random}), Append(nil, random)) {
		t.Error("random bytes are not stored as they are")
	}
}

// Hexadecimal hashes have no repeats, but use only 16 different bytes. An incompressible piece before them must
// not turn compression off.
func TestHashesShrinkByHalf(t *testing.T) {
	hashes := hex.AppendEncode(nil, noise(4*pieceBytes))
	if n := len(encode(t, true, [][]byte{noise(pieceBytes), hashes})) - pieceBytes; n > len(hashes)*55/100 {
		t.Errorf("%d hexadecimal digits take %d bytes", len(hashes), n)
	}
}

func TestNoiseIsSeldomTried(t *testing.T) {
	w, tries := Writer{Compress: true}, 0
	for piece := range slices.Chunk(noise(128*pieceBytes), pieceBytes) {
		w.scratch = w.scratch[:0]
		if _, _ = w.Write(piece); len(w.scratch) > 0 {
			tries++
		}
	}
	if tries < 3 || tries > 10 {
		t.Errorf("%d of 128 pieces were compressed in vain", tries)
	}
}

func BenchmarkCompress(b *testing.B) {
	for name, data := range map[string][]byte{"hashes": hex.AppendEncode(nil, noise(4<<20)), "noise": noise(8 << 20)} {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(int64(len(data)))
			for b.Loop() {
				_, _ = (&Writer{To: io.Discard, Compress: true}).Write(data)
			}
		})
	}
}

// The format must not change, because stored outputs outlive the binary that wrote them.
func TestFormatIsStable(t *testing.T) {
	const want = "\x00\x00\x00\x09\x00\x00\x00\x09\xe3\x06\x92\x83\x75\x0e\xfb\xd8123456789" +
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x2b\x60\xb5\x5d"
	if got := Single([]byte("123456789")); string(got) != want {
		t.Errorf("got %+q, want %+q", got, want)
	}
}

// A reader never returns a corrupted byte. It reads a corrupted piece a second time, and recovers if the piece is
// then intact.
func TestEveryByteIsChecked(t *testing.T) {
	want := [][]byte{[]byte("raw"), text(pieceBytes + 1000), nil, []byte("another output"), nil}
	data, s := encode(t, true, want), storetest.NewDamaged(store.NewMemory())
	if err := s.Create(t.Context(), "o", bytes.NewReader(data)); err != nil {
		t.Fatal(err)
	}
	read := func(step int) ([][]byte, error) {
		r, err := OpenRange(t.Context(), s, "o", 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		return readAll(r, step)
	}
	for at := range data {
		for _, step := range []int{1000, pieceBytes} {
			s.Flip("o", int64(at), 1)
			if got, err := read(step); err != nil || !equal(got, want) {
				t.Fatalf("byte %d changed in transit: got other frames, %v", at, err)
			}
			s.Flip("o", int64(at), 2) // corrupt only two reads; the reader must give up before a third
			got, err := read(step)
			if d, ok := errors.AsType[*store.Damage](err); !ok || d.Object != "o" || !bytes.HasPrefix(slices.Concat(want...), slices.Concat(got...)) {
				t.Fatalf("byte %d changed: got %v, want damage and no wrong bytes", at, err)
			}
		}
		s.Flip("o", int64(at), storetest.Always)
		changed := bytes.Clone(data)
		changed[at] ^= 0x80
		_, errCount := Count(changed)
		if err := Verify(t.Context(), s, "o"); !errors.Is(err, store.ErrDamaged) || !errors.Is(errCount, store.ErrDamaged) {
			t.Fatalf("byte %d changed: Verify returns %v, and Count %v", at, err, errCount)
		}
	}
}

func TestTruncatedOutputsAreDamaged(t *testing.T) {
	data := encode(t, true, [][]byte{[]byte("abc"), text(pieceBytes + 5), nil})
	for cut := 1; cut < len(data); cut++ {
		_, errCount := Count(data[:cut])
		if _, err := readAll(inline(t, data[:cut]), 100); !errors.Is(err, store.ErrDamaged) || !errors.Is(errCount, store.ErrDamaged) {
			t.Errorf("the first %d bytes: the reader returns %v, and Count %v", cut, err, errCount)
		}
	}
}

// A broken connection must not be reported as damage, because it is worth a retry and damage is not.
func TestBrokenConnectionIsNoDamage(t *testing.T) {
	broken := io.MultiReader(bytes.NewReader(Single(text(100))[:50]), iotest.ErrReader(io.ErrUnexpectedEOF))
	if _, err := readAll(NewReader(t.Context(), nil, "o", broken, 0), 100); !errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, store.ErrDamaged) {
		t.Errorf("got %v", err)
	}
}

// piece returns a piece with valid checksums.
func piece(left int, c codec, body []byte) []byte {
	b := make([]byte, HeaderBytes)
	header{left, c, len(body), checksum(body)}.put(b)
	return append(b, body...)
}

func TestForgedPiecesAreRefused(t *testing.T) {
	for want, data := range map[string][]byte{
		"a compressed frame has an invalid length": piece(pieceBytes, codecZstd, compress(nil, text(600))),
		"a frame can't be decompressed":            piece(pieceBytes, codecZstd, compress(nil, make([]byte, 16<<20))),
		"can't be decompressed":                    piece(100, codecZstd, []byte{100, 0xff}),
		"unknown codec":                            piece(1, codecPacked+1, []byte{1}),
		"a piece of a frame has an invalid length": piece(1, codecRaw, []byte{1, 2}),
		": a frame has an invalid length":          append(piece(pieceBytes+2, codecRaw, text(pieceBytes)), piece(1, codecRaw, []byte{1})...),
	} {
		if _, err := readAll(inline(t, Append(data)), 100); !errors.Is(err, store.ErrDamaged) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestUploadsAreFramed(t *testing.T) {
	for _, size := range []int{0, 1, UploadFrameBytes, 2*UploadFrameBytes + 1} {
		stored, err := io.ReadAll(FrameUpload(bytes.NewReader(noise(size))))
		if err != nil || int64(len(stored)) != UploadObjectBytes(int64(size)) {
			t.Errorf("%d bytes take %d, want %d: %v", size, len(stored), UploadObjectBytes(int64(size)), err)
		}
		if got, err := io.ReadAll(inline(t, stored).Bytes()); err != nil || !bytes.Equal(got, noise(size)) {
			t.Errorf("%d bytes come back as %d others: %v", size, len(got), err)
		}
	}
}

// FuzzReader reads arbitrary bytes, and a forged piece that passes the checksums.
func FuzzReader(f *testing.F) {
	f.Add(Single([]byte("abc")), uint32(3), byte(codecRaw))
	f.Add(encode(f, true, [][]byte{text(pieceBytes + 600), nil}), uint32(MaxFrame), byte(codecZstd))
	f.Add(compress(nil, text(600)), uint32(600), byte(codecZstd))
	f.Fuzz(func(t *testing.T, data []byte, left uint32, c byte) {
		for _, data := range [][]byte{data, Append(piece(int(left), codec(c), data))} {
			frames, err := readAll(inline(t, data), 1000)
			if err != nil && !errors.Is(err, store.ErrDamaged) {
				t.Fatalf("got %v, want ErrDamaged", err)
			}
			if _, errCount := Count(data); err == nil && errCount != nil {
				t.Fatalf("Count refuses what the reader accepts: %v", errCount)
			}
			if again, _ := readAll(inline(t, encode(t, c%2 == 0, frames)), pieceBytes); !equal(again, frames) {
				t.Fatal("the frames don't come back as written")
			}
		}
	})
}

// A hostile worker can write a header with a valid checksum and any length.
func TestRestAllocatesOnlyForBytesThatArrive(t *testing.T) {
	forged := make([]byte, HeaderBytes)
	header{left: MaxFrame, body: pieceBytes}.put(forged)
	large := bytes.Repeat([]byte("0123456789"), trustedBytes/9)
	r := NewReader(t.Context(), nil, "", bytes.NewReader(append(Append(nil, large), forged...)), 0)
	next := func() ([]byte, error) {
		if _, err := r.Frame(); err != nil {
			t.Fatal(err)
		}
		return r.Rest(nil)
	}
	if got, err := next(); err != nil || !bytes.Equal(got, large) {
		t.Fatalf("got %d of %d bytes, %v", len(got), len(large), err)
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err := next()
	runtime.ReadMemStats(&after)
	if allocated := after.TotalAlloc - before.TotalAlloc; !errors.Is(err, store.ErrDamaged) || allocated > 2*trustedBytes {
		t.Errorf("got %v, after allocating %d bytes", err, allocated)
	}
}
