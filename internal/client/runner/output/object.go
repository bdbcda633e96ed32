package output

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"io/fs"
	"path"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// cleanupTime limits the wait for the removal of a temporary object.
const cleanupTime = 10 * time.Second

// object implements draft for an output in a bucket. The data is uploaded while the job runs. An existing object
// can only be replaced by copying another object over it, so with --overwrite the upload goes to a temporary key.
type object struct {
	ctx      context.Context
	url      string
	bucket   bucket.Bucket
	key      string
	uploaded bucket.Object
	upload   *sink.Upload
}

func createObject(ctx context.Context, url string, overwrite bool) (*object, error) {
	if location.Of(url).IsWeb() {
		return nil, rpc.Errorf(api.Invalid, "%s is on a web server, which can only be read: write to a path, s3://, gs:// or az://", location.Redacted(url))
	}
	var anywhere *roots.Roots
	b, key, err := anywhere.WritableBucket(url)
	if err != nil {
		return nil, rpc.Errorf(api.Invalid, "%v", err)
	}
	if _, err := b.Stat(ctx, key); err == nil && !overwrite {
		return nil, errExists(url)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	o := &object{ctx: ctx, url: url, bucket: b, key: key, uploaded: bucket.Object{Key: key}}
	if overwrite {
		folder, _ := path.Split(key)
		o.uploaded.Key = folder + durable.TempPrefix + rand.Text()
	}
	o.upload = sink.StartUpload(ctx, b, o.uploaded.Key)
	return o, nil
}

// Write implements draft.
func (o *object) Write(p []byte) (int, error) {
	o.uploaded.Size += int64(len(p))
	return o.upload.Write(p)
}

func (o *object) truncate() error {
	o.upload.Abort()
	o.upload = sink.StartUpload(o.ctx, o.bucket, o.uploaded.Key)
	o.uploaded.Size = 0
	return nil
}

func (o *object) commit() (int64, error) {
	err := o.upload.Close()
	if o.uploaded.Key == o.key {
		if errors.Is(err, fs.ErrExist) {
			err = errExists(o.url)
		}
		return o.uploaded.Size, err
	}
	if err == nil {
		err = o.bucket.Copy(o.ctx, o.uploaded, o.key)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(o.ctx), cleanupTime)
	defer cancel()
	// Ignore the error. A leftover object is harmless, because readers skip hidden objects.
	_ = o.bucket.Delete(ctx, o.uploaded.Key)
	return o.uploaded.Size, err
}

func (o *object) close() { o.upload.Abort() }

// beside returns the key of an object in the output's folder. If name is "", it returns the output's key.
func (o *object) beside(name string) string {
	folder, own := path.Split(o.key)
	return folder + cmp.Or(name, own)
}

func (o *object) open(name string) (io.ReadCloser, error) {
	found, err := o.bucket.Stat(o.ctx, o.beside(name))
	if err != nil {
		return nil, err
	}
	return o.bucket.Read(o.ctx, found, 0, found.Size)
}

func (o *object) put(name string, content []byte) error {
	o.remove(name)
	return o.bucket.Create(o.ctx, o.beside(name), bytes.NewReader(content))
}

// remove deletes a hidden object in the output's folder. It ignores errors, because readers skip hidden objects.
func (o *object) remove(name string) { _ = o.bucket.Delete(o.ctx, o.beside(name)) }
