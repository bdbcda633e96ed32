// Package output defines the names of a job's objects in the store, and the framing of batch
// outputs. An output is a sequence of length-prefixed frames that ends with an empty frame.
// The package doesn't interpret frames, and the ledger decides how long an output is kept.
package output

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"path"
	"strconv"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Root is the prefix of all objects of jobs.
const Root = "jobs/"

// JobPrefix returns the prefix of all objects of a job.
func JobPrefix(job uint64) string { return Root + strconv.FormatUint(job, 10) + "/" }

// JobOf returns the job in an object's name, or 0 if there is none.
func JobOf(name string) uint64 {
	number, _, _ := strings.Cut(strings.TrimPrefix(name, Root), "/")
	id, err := strconv.ParseUint(number, 10, 64)
	if err != nil {
		return 0
	}
	return id
}

// StagePrefix returns the prefix of a stage's outputs.
func StagePrefix(job uint64, stage int) string {
	return BatchPrefix(job) + strconv.Itoa(stage) + "/"
}

// LetterStage is the pseudo-stage under which a job's dead letters are stored.
const LetterStage = 1000

// Letters returns the range under which the dead letters of r are stored.
func Letters(r *pb.Range) *pb.Range {
	return &pb.Range{Job: r.GetJob(), Stage: LetterStage, From: r.GetFrom(), To: r.GetTo()}
}

// UploadPrefix returns the prefix of the files that a job's client uploaded.
func UploadPrefix(job uint64) string { return JobPrefix(job) + "upload/" }

// UploadName returns the name of the upload with the given index in a job's list.
func UploadName(job uint64, index int) string { return UploadPrefix(job) + strconv.Itoa(index) }

// BatchPrefix returns the prefix of a job's batch outputs and dead letters.
func BatchPrefix(job uint64) string { return JobPrefix(job) + "stage-" }

// LogPrefix returns the prefix of the objects that hold the standard error of a job's
// programs.
func LogPrefix(job uint64) string { return JobPrefix(job) + "log/" }

// LogName returns the name of one such object. The names sort by time, and the unique suffix
// prevents collisions.
func LogName(job uint64, at time.Time, unique string) string {
	return fmt.Sprintf("%s%020d-%s", LogPrefix(job), at.UnixNano(), unique)
}

// Name returns the name of an attempt's output. The fence makes it unique.
func Name(r *pb.Range, f *pb.Fence) string {
	name := append(make([]byte, 0, 128), Root...) // built in place, because every attempt needs a name
	name = append(strconv.AppendUint(name, r.GetJob(), 10), "/stage-"...)
	name = append(strconv.AppendInt(name, int64(r.GetStage()), 10), '/')
	name = append(hex.AppendEncode(name, binary.BigEndian.AppendUint64(make([]byte, 0, 8), f.GetLog())), '-')
	name = append(strconv.AppendUint(name, f.GetTerm(), 10), '-')
	return string(strconv.AppendUint(name, f.GetLease(), 10))
}

// FileListName returns the name of the file list that a planning lease may write.
func FileListName(r *pb.Range, f *pb.Fence) string {
	return JobPrefix(r.GetJob()) + "files/" + path.Base(Name(r, f))
}

// OverflowName returns the name of the object with the large fields of a message. Sum is their hash.
func OverflowName(prefix string, sum []byte) string {
	return prefix + "overflow-" + hex.EncodeToString(sum)
}

// MaxFrame is the maximum length of a frame, in bytes.
const MaxFrame = 1<<31 - 1

// headerBytes is the size of a frame's big-endian length prefix.
const headerBytes = 4

// Append appends one frame with the concatenated parts to b. An empty frame ends the output.
func Append(b []byte, parts ...[]byte) []byte {
	n := 0
	for _, p := range parts {
		n += len(p)
	}
	b = binary.BigEndian.AppendUint32(b, uint32(n))
	for _, p := range parts {
		b = append(b, p...)
	}
	return b
}

// ErrDamaged means that an output is truncated or corrupt.
var ErrDamaged = errors.New("the output is damaged")

// Count returns the number of concatenated outputs in data.
func Count(data []byte) (n int64, err error) {
	inside := false
	for len(data) > 0 || inside {
		if len(data) < headerBytes {
			return 0, fmt.Errorf("%w: it is truncated", ErrDamaged)
		}
		size := binary.BigEndian.Uint32(data)
		if data = data[headerBytes:]; uint64(size) > uint64(len(data)) {
			return 0, fmt.Errorf("%w: a frame is truncated", ErrDamaged)
		}
		data = data[size:]
		if inside = size > 0; !inside {
			n++
		}
	}
	return n, nil
}

// Reader reads concatenated outputs frame by frame.
type Reader struct {
	from   io.Reader
	inside bool  // the current output has not ended
	left   int64 // unread bytes of the current frame
	head   [headerBytes]byte
}

// NewReader returns a Reader. It makes small reads, so from should be buffered.
func NewReader(from io.Reader) *Reader { return &Reader{from: from} }

// Frame advances to the next frame and returns its length. It skips the unread part of the
// current frame. It returns 0 at the end of each output, and io.EOF after the last output.
func (r *Reader) Frame() (int64, error) {
	if r.left > 0 {
		if _, err := io.Copy(io.Discard, r); err != nil {
			return 0, err
		}
	}
	_, err := io.ReadFull(r.from, r.head[:])
	switch {
	case errors.Is(err, io.EOF) && !r.inside:
		return 0, io.EOF
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return 0, fmt.Errorf("%w: it is truncated", ErrDamaged)
	case err != nil:
		return 0, err
	}
	n := int64(binary.BigEndian.Uint32(r.head[:]))
	if n > MaxFrame {
		return 0, fmt.Errorf("%w: a frame of %d bytes", ErrDamaged, n)
	}
	r.inside, r.left = n > 0, n
	return n, nil
}

// Read reads from the current frame, and returns io.EOF at the frame's end.
func (r *Reader) Read(p []byte) (int, error) {
	if r.left == 0 {
		return 0, io.EOF
	}
	n, err := r.from.Read(p[:min(int64(len(p)), r.left)])
	if r.left -= int64(n); errors.Is(err, io.EOF) && r.left > 0 {
		return n, fmt.Errorf("%w: a frame is truncated", ErrDamaged)
	}
	if errors.Is(err, io.EOF) {
		err = nil // the next call returns io.EOF
	}
	return n, err
}

// Next returns the next frame, in buffer if it fits. It returns nil at the end of each output,
// and io.EOF after the last output.
func (r *Reader) Next(buffer []byte) ([]byte, error) {
	n, err := r.Frame()
	if n == 0 || err != nil {
		return nil, err
	}
	return r.Rest(buffer)
}

// Rest returns the unread part of the current frame, in buffer if it fits.
func (r *Reader) Rest(buffer []byte) ([]byte, error) {
	frame, n := buffer[:0], r.left
	for r.left > 0 {
		const maxPiece = 16 << 20 // limits the allocation for a corrupt length
		piece := int(min(r.left, maxPiece))
		if cap(frame)-len(frame) < piece {
			frame = append(make([]byte, 0, min(int(n), max(2*cap(frame), piece+len(frame)))), frame...)
		}
		into := frame[len(frame) : len(frame)+piece]
		if _, err := io.ReadFull(r, into); err != nil {
			return nil, err
		}
		frame = frame[:len(frame)+piece]
	}
	return frame, nil
}
