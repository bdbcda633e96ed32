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

// bucketDraft implements draft for an output in a bucket. The data is uploaded while the job runs. An existing object
// can only be replaced by copying another object over it, so with --overwrite the upload goes to a temporary key.
type bucketDraft struct {
	ctx            context.Context
	url            string
	bucket         bucket.Bucket
	finalKey       string
	uploadedObject bucket.Object
	upload         *sink.Upload
}

func createBucketDraft(ctx context.Context, url string, overwrite bool) (*bucketDraft, error) {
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
	o := &bucketDraft{ctx: ctx, url: url, bucket: b, finalKey: key, uploadedObject: bucket.Object{Key: key}}
	if overwrite {
		folder, _ := path.Split(key)
		o.uploadedObject.Key = folder + durable.TempPrefix + rand.Text()
	}
	o.upload = sink.StartUpload(ctx, b, o.uploadedObject.Key)
	return o, nil
}

// Write implements draft.
func (d *bucketDraft) Write(p []byte) (int, error) {
	d.uploadedObject.Size += int64(len(p))
	return d.upload.Write(p)
}

func (d *bucketDraft) truncate() error {
	d.upload.Abort()
	d.upload = sink.StartUpload(d.ctx, d.bucket, d.uploadedObject.Key)
	d.uploadedObject.Size = 0
	return nil
}

func (d *bucketDraft) commit() (int64, error) {
	err := d.upload.Close()
	if d.uploadedObject.Key == d.finalKey {
		if errors.Is(err, fs.ErrExist) {
			err = outputExistsError(d.url)
		}
		return d.uploadedObject.Size, err
	}
	if err == nil {
		err = d.bucket.Copy(d.ctx, d.uploadedObject, d.finalKey)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(d.ctx), cleanupTimeout)
	defer cancel()
	// Ignore the error. A leftover object is harmless, because readers skip hidden objects.
	_ = d.bucket.Delete(ctx, d.uploadedObject.Key)
	return d.uploadedObject.Size, err
}

func (d *bucketDraft) close() { d.upload.Abort() }

// siblingKey returns the key of an object in the output's folder. If name is "", it returns the output's key.
func (d *bucketDraft) siblingKey(name string) string {
	folder, own := path.Split(d.finalKey)
	return folder + cmp.Or(name, own)
}

func (d *bucketDraft) openSibling(name string) (io.ReadCloser, error) {
	found, err := d.bucket.Stat(d.ctx, d.siblingKey(name))
	if err != nil {
		return nil, err
	}
	return d.bucket.Read(d.ctx, found, 0, found.Size)
}

func (d *bucketDraft) writeSibling(name string, content []byte) error {
	d.removeSibling(name)
	return d.bucket.Create(d.ctx, d.siblingKey(name), bytes.NewReader(content))
}

// removeSibling deletes a hidden object in the output's folder. It ignores errors, because readers skip hidden objects.
func (d *bucketDraft) removeSibling(name string) { _ = d.bucket.Delete(d.ctx, d.siblingKey(name)) }
