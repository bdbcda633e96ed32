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

// Put stores a data object under a new name in the bookmark's folder. The bookmark's next commit deletes the
// object, unless one of the commit's changes refers to it.
func Put(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, content io.Reader) (*workpb.BookmarkObject, error) {
	number := d.GetMarker().GetNumber()
	if d.GetCommitted() {
		number++
	}
	name := fmt.Sprintf(dataName, number, strings.ToLower(rand.Text()))
	counted := &summingReader{from: content}
	err := s.Create(ctx, folderOf(d.GetMarker().GetId())+name, counted)
	return &workpb.BookmarkObject{Name: name, Bytes: counted.bytes, Checksum: counted.sum}, err
}

// Open returns a reader for a bookmark's object. If the content doesn't match its checksum, the reader returns an
// error at the end.
func Open(ctx context.Context, s store.Store, id string, o *workpb.BookmarkObject) (io.ReadCloser, error) {
	from, err := s.Read(ctx, folderOf(id)+o.GetName(), 0, -1)
	if errors.Is(err, store.ErrMissing) {
		return nil, whyMissing(ctx, s, id, o)
	} else if err != nil {
		return nil, err
	}
	return &checkingReader{summingReader{from: from}, from, id, o}, nil
}

// whyMissing returns the error for a missing object. Either a later commit has deleted the object, or the bookmark
// is damaged.
func whyMissing(ctx context.Context, s store.Store, id string, o *workpb.BookmarkObject) error {
	state, err := Load(ctx, s, id)
	if err != nil {
		return err
	}
	if slices.Contains(objectsOf(state.GetDone()), o.GetName()) || state.GetPending().GetUnsent().GetObject().GetName() == o.GetName() {
		return damaged(id, o.GetName()+" is missing")
	}
	return ErrMovedOn
}

type summingReader struct {
	from  io.Reader
	bytes int64
	sum   uint32
}

func (r *summingReader) Read(p []byte) (int, error) {
	n, err := r.from.Read(p)
	r.bytes += int64(n)
	r.sum = crc32.Update(r.sum, crc32.IEEETable, p[:n])
	return n, err
}

type checkingReader struct {
	summingReader
	io.Closer
	id   string
	want *workpb.BookmarkObject
}

func (r *checkingReader) Read(p []byte) (int, error) {
	n, err := r.summingReader.Read(p)
	isWhole := r.bytes == r.want.GetBytes() && r.sum == r.want.GetChecksum()
	if atEnd := err == io.EOF || r.bytes >= r.want.GetBytes(); atEnd && !isWhole {
		return 0, damaged(r.id, r.want.GetName()+" doesn't match its checksum")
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
	for from := bufio.NewReader(r); ; {
		c := &workpb.BookmarkChange{}
		if err := protodelim.UnmarshalFrom(from, c); err == io.EOF {
			return changes, nil
		} else if err != nil {
			return nil, err
		}
		changes = append(changes, c)
	}
}
