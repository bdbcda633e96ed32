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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// cleanupTimeout limits the wait for the removal of a temporary object.
const cleanupTimeout = 10 * time.Second

// pendingBucketObject implements pendingOutput for an output in a bucket. The data is uploaded while the job runs. An
// existing object can only be replaced by copying another object over it, so with --overwrite the upload goes to a
// temporary key.
type pendingBucketObject struct {
	ctx            context.Context
	url            string
	bucket         bucket.Bucket
	finalKey       string
	uploadedObject bucket.Object
	upload         *sink.Upload
}

func createPendingBucketObject(ctx context.Context, url string, overwrite bool) (*pendingBucketObject, error) {
	if location.Parse(url).IsWeb() {
		return nil, rpc.Errorf(api.Invalid, "%s is on a web server, which can only be read: write to a path, s3://, gs:// or az://", location.Redacted(url))
	}
	var anywhere *dataroots.Roots
	b, key, err := anywhere.WritableBucket(url)
	if err != nil {
		return nil, rpc.Errorf(api.Invalid, "%v", err)
	}

	if _, err := b.Stat(ctx, key); err == nil && !overwrite {
		return nil, outputExistsError(url)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}

	o := &pendingBucketObject{ctx: ctx, url: url, bucket: b, finalKey: key, uploadedObject: bucket.Object{Key: key}}
	if overwrite {
		folder, _ := path.Split(key)
		o.uploadedObject.Key = folder + durable.TempPrefix + rand.Text()
	}
	o.upload = sink.StartUpload(ctx, b, o.uploadedObject.Key)
	return o, nil
}

// Write implements pendingOutput.
func (o *pendingBucketObject) Write(p []byte) (int, error) {
	o.uploadedObject.Size += int64(len(p))
	return o.upload.Write(p)
}

func (o *pendingBucketObject) truncate() error {
	o.upload.Abort()
	o.upload = sink.StartUpload(o.ctx, o.bucket, o.uploadedObject.Key)
	o.uploadedObject.Size = 0
	return nil
}

// commit completes the upload. An upload to a temporary key is then copied to the final key, and removed even if that
// fails.
func (o *pendingBucketObject) commit() (int64, error) {
	err := o.upload.Close()
	if o.uploadedObject.Key == o.finalKey {
		if errors.Is(err, fs.ErrExist) {
			err = outputExistsError(o.url)
		}
		return o.uploadedObject.Size, err
	}

	if err == nil {
		err = o.bucket.Copy(o.ctx, o.uploadedObject, o.finalKey)
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(o.ctx), cleanupTimeout)
	defer cancel()
	// Ignore the error. A leftover object is harmless, because readers skip hidden objects.
	_ = o.bucket.Delete(ctx, o.uploadedObject.Key)
	return o.uploadedObject.Size, err
}

func (o *pendingBucketObject) close() { o.upload.Abort() }

// siblingKey returns the key of an object in the output's folder. If name is "", it returns the output's key.
func (o *pendingBucketObject) siblingKey(name string) string {
	folder, outputName := path.Split(o.finalKey)
	return folder + cmp.Or(name, outputName)
}

func (o *pendingBucketObject) openSibling(name string) (io.ReadCloser, error) {
	found, err := o.bucket.Stat(o.ctx, o.siblingKey(name))
	if err != nil {
		return nil, err
	}
	return o.bucket.Read(o.ctx, found, 0, found.Size)
}

// writeSibling replaces an object in the output's folder. It removes the old object first, because Create can't
// overwrite.
func (o *pendingBucketObject) writeSibling(name string, content []byte) error {
	o.removeSibling(name)
	return o.bucket.Create(o.ctx, o.siblingKey(name), bytes.NewReader(content))
}

// removeSibling deletes a hidden object in the output's folder. It ignores errors, because readers skip hidden objects.
func (o *pendingBucketObject) removeSibling(name string) {
	_ = o.bucket.Delete(o.ctx, o.siblingKey(name))
}
