package jobdata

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
		if _, err := r.NextFrame(); err == io.EOF {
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

func newInlineReader(t *testing.T, data []byte) *Reader {
	return NewReader(t.Context(), nil, "", bytes.NewReader(data), 0)
}

func encode(t testing.TB, compress bool, frames [][]byte) []byte {
	var stored bytes.Buffer
	w := Writer{Destination: &stored, Compress: compress}
	for _, frame := range frames {
		if err := w.WriteFrame(frame[:len(frame)/3], nil, frame[len(frame)/3:]); err != nil {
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

func TestFrames_RoundTrip(t *testing.T) {
	for _, size := range []int{1, minCompressBytes, maxChunkBytes - 1, maxChunkBytes, maxChunkBytes + 1, 3 * maxChunkBytes, FlushThresholdBytes + 7} {
		want := [][]byte{text(size), noise(size), nil, slices.Concat(noise(size), text(size)), nil}
		for _, compress := range []bool{false, true} {
			data := encode(t, compress, want)
			for _, step := range []int{1000, maxChunkBytes, 1 << 20} {
				if got, err := readAll(newInlineReader(t, data), step); err != nil || !equal(got, want) {
					t.Errorf("size %d, compress %v, step %d: got %d other frames, %v", size, compress, step, len(got), err)
				}
			}
			if n, err := VerifyAndCountOutputs(data); n != 2 || err != nil {
				t.Errorf("size %d, compress %v: got %d outputs, %v; want 2", size, compress, n, err)
			}
		}
	}
}

func TestCompression_UsedOnlyIfSmaller(t *testing.T) {
	if n := len(encode(t, true, [][]byte{text(maxChunkBytes)})); n > 100 {
		t.Errorf("repeated text takes %d bytes", n)
	}
	if random := noise(maxChunkBytes); !bytes.Equal(encode(t, true, [][]byte{random}), AppendFrame(nil, random)) {
		t.Error("random bytes are not stored as they are")
	}
}

// Hexadecimal hashes have no repeats, but use only 16 different bytes. An incompressible chunk before them must
// not turn compression off.
func TestCompression_HalvesHexHashes(t *testing.T) {
	hashes := hex.AppendEncode(nil, noise(4*maxChunkBytes))
	if n := len(encode(t, true, [][]byte{noise(maxChunkBytes), hashes})) - maxChunkBytes; n > len(hashes)*55/100 {
		t.Errorf("%d hexadecimal digits take %d bytes", len(hashes), n)
	}
}

func TestCompression_BacksOffOnRandomData(t *testing.T) {
	w, tries := Writer{Compress: true}, 0
	for piece := range slices.Chunk(noise(128*maxChunkBytes), maxChunkBytes) {
		w.compressBuffer = w.compressBuffer[:0]
		if _, _ = w.Write(piece); len(w.compressBuffer) > 0 {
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
				_, _ = (&Writer{Destination: io.Discard, Compress: true}).Write(data)
			}
		})
	}
}

// The format must not change, because stored outputs outlive the binary that wrote them.
func TestFrames_FormatIsStable(t *testing.T) {
	const want = "\x00\x00\x00\x09\x00\x00\x00\x09\xe3\x06\x92\x83\x75\x0e\xfb\xd8123456789" +
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x2b\x60\xb5\x5d"
	if got := EncodeSingleFrame([]byte("123456789")); string(got) != want {
		t.Errorf("got %+q, want %+q", got, want)
	}
}

// A reader never returns a corrupted byte. It reads a corrupted chunk a second time, and recovers if the chunk is
// then intact.
func TestReader_DetectsEveryCorruptedByte(t *testing.T) {
	want := [][]byte{[]byte("raw"), text(maxChunkBytes + 1000), nil, []byte("another output"), nil}
	data, s := encode(t, true, want), storetest.NewCorruptingStore(store.NewMemory())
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
		for _, step := range []int{1000, maxChunkBytes} {
			s.CorruptByte("o", int64(at), 1)
			if got, err := read(step); err != nil || !equal(got, want) {
				t.Fatalf("byte %d changed in transit: got other frames, %v", at, err)
			}
			s.CorruptByte("o", int64(at), 2) // corrupt only two reads; the reader must give up before a third
			got, err := read(step)
			if d, ok := errors.AsType[*store.DamageError](err); !ok || d.Object != "o" || !bytes.HasPrefix(slices.Concat(want...), slices.Concat(got...)) {
				t.Fatalf("byte %d changed: got %v, want damage and no wrong bytes", at, err)
			}
		}
		s.CorruptByte("o", int64(at), storetest.AllReads)
		changed := bytes.Clone(data)
		changed[at] ^= 0x80
		_, errCount := VerifyAndCountOutputs(changed)
		if err := Verify(t.Context(), s, "o"); !errors.Is(err, store.ErrDamaged) || !errors.Is(errCount, store.ErrDamaged) {
			t.Fatalf("byte %d changed: Verify returns %v, and Count %v", at, err, errCount)
		}
	}
}

func TestReader_ReportsTruncationAsDamage(t *testing.T) {
	data := encode(t, true, [][]byte{[]byte("abc"), text(maxChunkBytes + 5), nil})
	for cut := 1; cut < len(data); cut++ {
		_, errCount := VerifyAndCountOutputs(data[:cut])
		if _, err := readAll(newInlineReader(t, data[:cut]), 100); !errors.Is(err, store.ErrDamaged) || !errors.Is(errCount, store.ErrDamaged) {
			t.Errorf("the first %d bytes: the reader returns %v, and Count %v", cut, err, errCount)
		}
	}
}

// A broken connection must not be reported as damage, because it is worth a retry and damage is not.
func TestReader_BrokenConnectionIsNotDamage(t *testing.T) {
	broken := io.MultiReader(bytes.NewReader(EncodeSingleFrame(text(100))[:50]), iotest.ErrReader(io.ErrUnexpectedEOF))
	if _, err := readAll(NewReader(t.Context(), nil, "o", broken, 0), 100); !errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, store.ErrDamaged) {
		t.Errorf("got %v", err)
	}
}

// encodeChunk returns a chunk with valid checksums.
func encodeChunk(left int, c codec, body []byte) []byte {
	b := make([]byte, ChunkHeaderBytes)
	chunkHeader{left, c, len(body), checksum(body)}.encodeInto(b)
	return append(b, body...)
}

func TestReader_RejectsForgedChunks(t *testing.T) {
	for want, data := range map[string][]byte{
		"a compressed frame has an invalid length": encodeChunk(maxChunkBytes, codecZstd, compressZstd(nil, text(600))),
		"a frame can't be decompressed":            encodeChunk(maxChunkBytes, codecZstd, compressZstd(nil, make([]byte, 16<<20))),
		"can't be decompressed":                    encodeChunk(100, codecZstd, []byte{100, 0xff}),
		"unknown codec":                            encodeChunk(1, codecBitPacked+1, []byte{1}),
		"a chunk of a frame has an invalid length": encodeChunk(1, codecRaw, []byte{1, 2}),
		": a frame has an invalid length":          append(encodeChunk(maxChunkBytes+2, codecRaw, text(maxChunkBytes)), encodeChunk(1, codecRaw, []byte{1})...),
	} {
		if _, err := readAll(newInlineReader(t, AppendFrame(data)), 100); !errors.Is(err, store.ErrDamaged) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestUploadEncoder_RoundTripsWithPredictedSize(t *testing.T) {
	for _, size := range []int{0, 1, UploadFrameBytes, 2*UploadFrameBytes + 1} {
		stored, err := io.ReadAll(NewUploadEncoder(bytes.NewReader(noise(size))))
		if err != nil || int64(len(stored)) != UploadObjectBytes(int64(size)) {
			t.Errorf("%d bytes take %d, want %d: %v", size, len(stored), UploadObjectBytes(int64(size)), err)
		}
		if got, err := io.ReadAll(newInlineReader(t, stored).ContentReader()); err != nil || !bytes.Equal(got, noise(size)) {
			t.Errorf("%d bytes come back as %d others: %v", size, len(got), err)
		}
	}
}

// FuzzReader reads arbitrary bytes, and a forged chunk that passes the checksums.
func FuzzReader(f *testing.F) {
	f.Add(EncodeSingleFrame([]byte("abc")), uint32(3), byte(codecRaw))
	f.Add(encode(f, true, [][]byte{text(maxChunkBytes + 600), nil}), uint32(MaxFrameBytes), byte(codecZstd))
	f.Add(compressZstd(nil, text(600)), uint32(600), byte(codecZstd))
	f.Fuzz(func(t *testing.T, data []byte, left uint32, c byte) {
		for _, data := range [][]byte{data, AppendFrame(encodeChunk(int(left), codec(c), data))} {
			frames, err := readAll(newInlineReader(t, data), 1000)
			if err != nil && !errors.Is(err, store.ErrDamaged) {
				t.Fatalf("got %v, want ErrDamaged", err)
			}
			if _, errCount := VerifyAndCountOutputs(data); err == nil && errCount != nil {
				t.Fatalf("Count refuses what the reader accepts: %v", errCount)
			}
			if again, _ := readAll(newInlineReader(t, encode(t, c%2 == 0, frames)), maxChunkBytes); !equal(again, frames) {
				t.Fatal("the frames don't come back as written")
			}
		}
	})
}

// A hostile worker can write a header with a valid checksum and any length.
func TestReader_LimitsAllocationForForgedLength(t *testing.T) {
	forged := make([]byte, ChunkHeaderBytes)
	chunkHeader{remainingFrameBytes: MaxFrameBytes, bodyBytes: maxChunkBytes}.encodeInto(forged)
	large := bytes.Repeat([]byte("0123456789"), maxPreallocatedBytes/9)
	r := NewReader(t.Context(), nil, "", bytes.NewReader(append(AppendFrame(nil, large), forged...)), 0)
	next := func() ([]byte, error) {
		if _, err := r.NextFrame(); err != nil {
			t.Fatal(err)
		}
		return r.ReadRestOfFrame(nil)
	}
	if got, err := next(); err != nil || !bytes.Equal(got, large) {
		t.Fatalf("got %d of %d bytes, %v", len(got), len(large), err)
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err := next()
	runtime.ReadMemStats(&after)
	if allocated := after.TotalAlloc - before.TotalAlloc; !errors.Is(err, store.ErrDamaged) || allocated > 2*maxPreallocatedBytes {
		t.Errorf("got %v, after allocating %d bytes", err, allocated)
	}
}
