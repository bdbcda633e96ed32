package bookmark

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protodelim"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// A commit keeps its data in immutable objects in the bookmark's folder, and records each object's size and checksum.
// An object's name contains the number of the first commit that may refer to it, so that garbage collection can tell an
// abandoned object from one whose commit is still to come.

// PutObject stores a data object under a new name in the bookmark's folder. The bookmark's next commit deletes the
// object, unless one of the commit's changes refers to it.
func PutObject(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, content io.Reader) (*workpb.BookmarkObject, error) {
	number := d.GetMarker().GetNumber()
	if d.GetCommitted() {
		number++ // the draft's own commit is done, so protect the object until the next one
	}

	name := fmt.Sprintf(dataObjectNameFormat, number, strings.ToLower(rand.Text()))
	counted := &checksumReader{source: content}
	err := s.Create(ctx, bookmarkFolder(d.GetMarker().GetId())+name, counted)
	return &workpb.BookmarkObject{Name: name, Bytes: counted.bytesRead, Checksum: counted.checksum}, err
}

// OpenObject returns a reader for a bookmark's object. If the content doesn't match its checksum, the reader returns an
// error at the end.
func OpenObject(ctx context.Context, s store.Store, id string, o *workpb.BookmarkObject) (io.ReadCloser, error) {
	from, err := s.Read(ctx, bookmarkFolder(id)+o.GetName(), 0, -1)
	if errors.Is(err, store.ErrMissing) {
		return nil, diagnoseMissingObject(ctx, s, id, o)
	} else if err != nil {
		return nil, err
	}
	describeDamage := func(problem string) error { return damageError(id, problem) }
	return &verifyingReader{checksumReader{source: from}, from, describeDamage, o}, nil
}

// diagnoseMissingObject returns the error for a missing object. Either a later commit has deleted the object, or the
// bookmark is damaged.
func diagnoseMissingObject(ctx context.Context, s store.Store, id string, o *workpb.BookmarkObject) error {
	state, err := Load(ctx, s, id)
	if err != nil {
		return err
	}

	isInDoneCommit := slices.Contains(referencedObjectNames(state.GetDone()), o.GetName())
	isUnsentResult := state.GetPending().GetUnsent().GetObject().GetName() == o.GetName()
	if isInDoneCommit || isUnsentResult {
		return damageError(id, o.GetName()+" is missing")
	}
	return ErrConcurrentChange
}

// checksumReader computes the size and the CRC-32 of the bytes that are read through it.
type checksumReader struct {
	source    io.Reader
	bytesRead int64
	checksum  uint32
}

func (r *checksumReader) Read(p []byte) (int, error) {
	n, err := r.source.Read(p)
	r.bytesRead += int64(n)
	r.checksum = crc32.Update(r.checksum, crc32.IEEETable, p[:n])
	return n, err
}

// verifyingReader fails at the end of an object whose size or checksum differs from what was recorded.
type verifyingReader struct {
	checksumReader
	io.Closer
	damageError func(problem string) error
	expected    *workpb.BookmarkObject
}

func (r *verifyingReader) Read(p []byte) (int, error) {
	n, err := r.checksumReader.Read(p)
	isAtEnd := err == io.EOF || r.bytesRead >= r.expected.GetBytes()
	isIntact := r.bytesRead == r.expected.GetBytes() && r.checksum == r.expected.GetChecksum()
	if isAtEnd && !isIntact {
		return 0, r.damageError(r.expected.GetName() + " doesn't match its checksum")
	}
	return n, err
}

// WriteChange encodes a change to w, which is the output of a stage listed in BookmarkDraft.change_stages.
func WriteChange(w io.Writer, c *workpb.BookmarkChange) error {
	_, err := protodelim.MarshalTo(w, c)
	return err
}

// ReadChanges reads the changes that WriteChange has written.
func ReadChanges(r io.Reader) (changes []*workpb.BookmarkChange, _ error) {
	from := bufio.NewReader(r)
	for {
		c := &workpb.BookmarkChange{}
		if err := protodelim.UnmarshalFrom(from, c); err == io.EOF {
			return changes, nil
		} else if err != nil {
			return nil, err
		}
		changes = append(changes, c)
	}
}
