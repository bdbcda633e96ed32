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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file implements Storage for three kinds of location: local files, objects in a bucket, and, for reading only,
// files on the machine of a user who runs a job with --ssh. Every access goes through the data roots.
//
// Delta's commits rely on Create being atomic and exclusive. A bucket provides that with a conditional write. A local
// file is written and synced under a temporary name, and then hard-linked to its final name, which fails if it exists.

// NewStorage returns a Storage that is confined to the given data roots. Nil roots allow every path. On a host of `run
// --ssh`, Open reads local paths from the user's machine, and the other methods refuse local paths.
func NewStorage(r *dataroots.Roots) Storage { return confinedStorage{r} }

type confinedStorage struct{ roots *dataroots.Roots }

var errTableOnSSHClient = errors.New("workers started with --ssh can't list or write a table on your machine: keep the table in a bucket, or run without --ssh")

// List implements Storage.
func (s confinedStorage) List(ctx context.Context, folder, after string) iter.Seq2[DirEntry, error] {
	return func(yield func(DirEntry, error) bool) {
		list := s.listLocalFiles
		if location.IsURL(folder) {
			list = s.listObjects
		}
		if err := list(ctx, folder, after, func(e DirEntry) bool { return yield(e, nil) }); err != nil {
			yield(DirEntry{}, source.RecordIOError(ctx, err))
		}
	}
}

func (s confinedStorage) listLocalFiles(_ context.Context, folder, after string, yield func(DirEntry) bool) error {
	if s.roots.Origin() != nil {
		return errTableOnSSHClient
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
		case !info.IsDir() && !yield(DirEntry{Name: e.Name(), SizeBytes: info.Size(), ModifiedAt: info.ModTime()}):
			return nil
		}
	}
	return err
}

func (s confinedStorage) listObjects(ctx context.Context, folder, after string, yield func(DirEntry) bool) error {
	b, prefix, err := s.roots.Bucket(location.Clean(folder) + "/")
	if err != nil {
		return err
	}
	if after != "" {
		after = prefix + after
	}

	for o, err := range b.List(ctx, prefix, after, true) {
		if err != nil {
			return err
		}
		if o.IsFolder {
			continue
		}
		if !yield(DirEntry{Name: strings.TrimPrefix(o.Key, prefix), SizeBytes: o.Size, ModifiedAt: o.ModifiedAt}) {
			return nil
		}
	}
	return nil
}

// Open implements Storage. The context must last until the file is closed.
func (s confinedStorage) Open(ctx context.Context, path string) (FileReader, error) {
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
		return &objectReader{ctx: ctx, remote: origin, Object: o}, nil
	}

	local, err := s.roots.Open(path)
	if err != nil {
		return nil, source.RecordIOError(ctx, err)
	}
	opened := source.WithIOErrorRecording(ctx, local)
	info, err := opened.Stat()
	if err != nil {
		return nil, errors.Join(err, opened.Close())
	}
	return localFile{opened, info.Size()}, nil
}

type localFile struct {
	dataroots.File
	size int64
}

// Size implements FileReader.
func (f localFile) Size() int64 { return f.size }

// minReadBlockBytes is the minimum size of a read request. Most files of a table's log are smaller, and so take only
// one request.
const minReadBlockBytes = 4 << 20

// objectReader is an open object in a bucket. It caches the block of bytes that it has read last.
type objectReader struct {
	bucket.Object
	ctx    context.Context
	remote interface {
		Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error)
	}

	lock              sync.Mutex
	cachedBlockOffset int64 // the offset of cachedBlock in the object
	cachedBlock       []byte
}

// openObject reads the object's first block at once. If the block isn't full, that also gives the object's size.
func openObject(ctx context.Context, b bucket.Bucket, key string) (_ FileReader, err error) {
	o := &objectReader{ctx: ctx, remote: b, Object: bucket.Object{Key: key}}
	if err := o.fetchBlock(0, minReadBlockBytes); err != nil {
		return nil, err
	}
	o.Object.Size = int64(len(o.cachedBlock))
	if len(o.cachedBlock) == minReadBlockBytes {
		o.Object, err = b.Stat(ctx, key)
	}
	return o, err
}

func (o *objectReader) fetchBlock(offset, length int64) error {
	body, err := o.remote.Read(o.ctx, o.Object, offset, length)
	if err != nil {
		return err
	}
	defer body.Close()
	o.cachedBlockOffset = offset
	o.cachedBlock, err = io.ReadAll(body)
	return err
}

// ReadAt implements FileReader.
func (o *objectReader) ReadAt(p []byte, offset int64) (int, error) {
	if offset < 0 {
		return 0, fs.ErrInvalid
	} else if offset >= o.Size() {
		return 0, io.EOF
	}

	o.lock.Lock()
	defer o.lock.Unlock()
	rest := o.Size() - offset
	wanted := min(int64(len(p)), rest)
	isCached := o.cachedBlockOffset <= offset && offset+wanted <= o.cachedBlockOffset+int64(len(o.cachedBlock))
	if !isCached {
		if err := o.fetchBlock(offset, min(max(wanted, minReadBlockBytes), rest)); err != nil {
			return 0, err
		}
	}
	return bytes.NewReader(o.cachedBlock).ReadAt(p, offset-o.cachedBlockOffset)
}

// Size implements FileReader.
func (o *objectReader) Size() int64 { return o.Object.Size }

// Close implements FileReader.
func (o *objectReader) Close() error { return nil }

// Create implements Storage.
func (s confinedStorage) Create(ctx context.Context, path string, content []byte) error {
	if !location.IsURL(path) {
		return s.writeLocalAtomically(path, content, s.roots.Link)
	}
	b, key, err := s.roots.WritableBucket(path)
	if err != nil {
		return err
	}
	return b.Create(ctx, key, bytes.NewReader(content))
}

// Replace implements Storage.
func (s confinedStorage) Replace(ctx context.Context, path string, content []byte) error {
	if !location.IsURL(path) {
		return s.writeLocalAtomically(path, content, s.roots.Rename)
	}
	b, key, err := s.roots.WritableBucket(path)
	if err != nil {
		return err
	}

	temp := bucket.Object{Key: location.Parse(tempPathFor(path)).Key, Size: int64(len(content))}
	if err := b.Create(ctx, temp.Key, bytes.NewReader(content)); err != nil {
		return err
	}
	copyErr := b.Copy(ctx, temp, key)
	deleteErr := b.Delete(ctx, temp.Key)
	return cmp.Or(copyErr, deleteErr)
}

// CheckAccount implements Storage.
func (s confinedStorage) CheckAccount(path string) error {
	wanted := azureAccountInPath(path)
	if wanted == "" {
		return nil
	}
	b, _, err := s.roots.Bucket(CanonicalPath(path))
	if err != nil {
		return nil // each access to the path fails with this error
	}

	if configured := b.AzureAccount(); strings.ToLower(configured) != wanted {
		return processor.Ineligible("the table at %s is in the storage account %q, but its container is configured with the account %q: "+
			"set AZURE_STORAGE_ACCOUNT, or add ?account=%[2]s to the data root", CanonicalPath(path), wanted, configured)
	}
	return nil
}

// tempPathFor returns a temporary name in the same folder as a path. Readers of a table's log ignore such names.
func tempPathFor(path string) string {
	return location.Join(location.Dir(path), "."+location.Base(path)+"."+rand.Text()+".tmp")
}

// writeLocalAtomically writes a local file under a temporary name, and then calls publish to give the file its final
// name.
func (s confinedStorage) writeLocalAtomically(path string, content []byte, publish func(from, to string) error) error {
	if s.roots.Origin() != nil {
		return errTableOnSSHClient
	}
	folder := filepath.Dir(path)
	tempPath := tempPathFor(path)
	if err := s.mkdirAllDurably(folder); err != nil {
		return err
	}

	file, err := s.roots.Create(tempPath)
	if err != nil {
		return err
	}
	// Ignore the error, because a leftover temporary file does no harm.
	defer func() { _ = s.roots.Remove(tempPath) }()
	_, writeErr := file.Write(content)
	syncErr := file.Sync()
	closeErr := file.Close()
	if err := cmp.Or(writeErr, syncErr, closeErr); err != nil {
		return err
	}

	if err := publish(tempPath, path); err != nil {
		return err
	}
	return s.syncDir(folder)
}

// mkdirAllDurably creates a folder and its missing parents, so that they survive a crash.
func (s confinedStorage) mkdirAllDurably(folder string) error {
	if _, err := s.roots.Stat(folder); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	parent := filepath.Dir(folder)
	if err := s.mkdirAllDurably(parent); err != nil {
		return err
	}
	if err := s.roots.MkdirAll(folder); err != nil {
		return err
	}
	return s.syncDir(parent)
}

func (s confinedStorage) syncDir(folder string) error {
	opened, err := s.roots.Open(folder)
	if err != nil {
		return err
	}
	syncErr := opened.Sync()
	closeErr := opened.Close()
	return cmp.Or(syncErr, closeErr)
}
