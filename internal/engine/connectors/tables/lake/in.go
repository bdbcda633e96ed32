package lake

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"io/fs"
	"iter"
	"path/filepath"
	"strings"
	"sync"
	"syscall"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// In returns a Storage that is confined to the given data roots. Nil roots allow every path. On a host of `run
// --ssh`, Open reads local paths from the user's machine, and the other methods refuse local paths.
func In(r *roots.Roots) Storage { return storage{r} }

type storage struct{ roots *roots.Roots }

var errAtOrigin = errors.New("a host of --ssh can't list or write a table on your machine")

// List implements Storage.
func (s storage) List(ctx context.Context, folder, after string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		list := s.listFiles
		if location.IsURL(folder) {
			list = s.listObjects
		}
		if err := list(ctx, folder, after, func(e Entry) bool { return yield(e, nil) }); err != nil {
			yield(Entry{}, source.ReportIOError(ctx, err))
		}
	}
}

func (s storage) listFiles(_ context.Context, folder, after string, yield func(Entry) bool) error {
	if s.roots.Origin() != nil {
		return errAtOrigin
	}
	entries, err := s.roots.ReadDir(folder)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
		return nil
	}
	for _, e := range entries {
		if e.Name() <= after {
			continue
		}
		switch info, err := s.roots.Stat(filepath.Join(folder, e.Name())); {
		case errors.Is(err, fs.ErrNotExist): // the file was removed after it was listed
		case err != nil:
			return err
		case !info.IsDir() && !yield(Entry{Name: e.Name(), Size: info.Size(), Modified: info.ModTime()}):
			return nil
		}
	}
	return err
}

func (s storage) listObjects(ctx context.Context, folder, after string, yield func(Entry) bool) error {
	b, prefix, err := s.roots.Bucket(location.Clean(folder) + "/")
	if err != nil {
		return err
	}
	if after != "" {
		after = prefix + after
	}
	for o, err := range b.List(ctx, prefix, after, true) {
		if err != nil || !o.Folder && !yield(Entry{Name: strings.TrimPrefix(o.Key, prefix), Size: o.Size, Modified: o.Modified}) {
			return err
		}
	}
	return nil
}

// Open implements Storage. The context must last until the file is closed.
func (s storage) Open(ctx context.Context, path string) (Opened, error) {
	if location.IsURL(path) {
		b, key, err := s.roots.Bucket(path)
		if err != nil {
			return nil, err
		}
		return openObject(ctx, b, key)
	}
	if origin := s.roots.Origin(); origin != nil {
		o, err := origin.Stat(ctx, path)
		if err != nil {
			return nil, err
		}
		return &object{ctx: ctx, from: origin, Object: o}, nil
	}
	local, err := s.roots.Open(path)
	if err != nil {
		return nil, source.ReportIOError(ctx, err)
	}
	opened := source.WatchFile(ctx, local)
	info, err := opened.Stat()
	if err != nil {
		return nil, errors.Join(err, opened.Close())
	}
	return file{opened, info.Size()}, nil
}

type file struct {
	roots.File
	size int64
}

// Size implements Opened.
func (f file) Size() int64 { return f.size }

// blockBytes is the minimum size of a read request. Most files of a table's log are smaller, and so take only one
// request.
const blockBytes = 4 << 20

// object is an open object in a bucket. It caches the block of bytes that it has read last.
type object struct {
	bucket.Object
	ctx  context.Context
	from interface {
		Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error)
	}

	lock  sync.Mutex
	start int64 // the offset of block in the object
	block []byte
}

func openObject(ctx context.Context, b bucket.Bucket, key string) (_ Opened, err error) {
	o := &object{ctx: ctx, from: b, Object: bucket.Object{Key: key}}
	if err := o.fetch(0, blockBytes); err != nil {
		return nil, err
	}
	o.Object.Size = int64(len(o.block))
	if len(o.block) == blockBytes {
		o.Object, err = b.Stat(ctx, key)
	}
	return o, err
}

func (o *object) fetch(offset, length int64) error {
	body, err := o.from.Read(o.ctx, o.Object, offset, length)
	if err != nil {
		return err
	}
	defer body.Close()
	o.start = offset
	o.block, err = io.ReadAll(body)
	return err
}

// ReadAt implements Opened.
func (o *object) ReadAt(p []byte, offset int64) (int, error) {
	if offset < 0 {
		return 0, fs.ErrInvalid
	} else if offset >= o.Size() {
		return 0, io.EOF
	}
	o.lock.Lock()
	defer o.lock.Unlock()
	rest := o.Size() - offset
	wanted := min(int64(len(p)), rest)
	if offset < o.start || offset+wanted > o.start+int64(len(o.block)) {
		if err := o.fetch(offset, min(max(wanted, blockBytes), rest)); err != nil {
			return 0, err
		}
	}
	return bytes.NewReader(o.block).ReadAt(p, offset-o.start)
}

// Size implements Opened.
func (o *object) Size() int64 { return o.Object.Size }

// Close implements Opened.
func (o *object) Close() error { return nil }

// Create implements Storage.
func (s storage) Create(ctx context.Context, path string, content []byte) error {
	if !location.IsURL(path) {
		return s.write(path, content, s.roots.Link)
	}
	b, key, err := s.roots.WritableBucket(path)
	if err != nil {
		return err
	}
	return b.Create(ctx, key, bytes.NewReader(content))
}

// Replace implements Storage.
func (s storage) Replace(ctx context.Context, path string, content []byte) error {
	if !location.IsURL(path) {
		return s.write(path, content, s.roots.Rename)
	}
	b, key, err := s.roots.WritableBucket(path)
	if err != nil {
		return err
	}
	draft := bucket.Object{Key: location.Of(draftOf(path)).Key, Size: int64(len(content))}
	if err := b.Create(ctx, draft.Key, bytes.NewReader(content)); err != nil {
		return err
	}
	return cmp.Or(b.Copy(ctx, draft, key), b.Delete(ctx, draft.Key))
}

// draftOf returns a temporary name in the same folder as a path. Readers of a table's log ignore such names.
func draftOf(path string) string {
	return location.Join(location.Dir(path), "."+location.Base(path)+"."+rand.Text()+".tmp")
}

// write writes a local file under a temporary name, and then calls publish to give the file its final name.
func (s storage) write(path string, content []byte, publish func(from, to string) error) error {
	if s.roots.Origin() != nil {
		return errAtOrigin
	}
	folder := filepath.Dir(path)
	draft := draftOf(path)
	if err := s.makeFolder(folder); err != nil {
		return err
	}
	file, err := s.roots.Create(draft)
	if err != nil {
		return err
	}
	// Ignore the error, because a leftover temporary file does no harm.
	defer func() { _ = s.roots.Remove(draft) }()
	_, err = file.Write(content)
	if err = cmp.Or(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	if err := publish(draft, path); err != nil {
		return err
	}
	return s.sync(folder)
}

// makeFolder creates a folder and its missing parents, so that they survive a crash.
func (s storage) makeFolder(folder string) error {
	if _, err := s.roots.Stat(folder); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	parent := filepath.Dir(folder)
	if err := s.makeFolder(parent); err != nil {
		return err
	}
	if err := s.roots.MkdirAll(folder); err != nil {
		return err
	}
	return s.sync(parent)
}

func (s storage) sync(folder string) error {
	opened, err := s.roots.Open(folder)
	if err != nil {
		return err
	}
	return cmp.Or(opened.Sync(), opened.Close())
}
