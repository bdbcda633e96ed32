package open

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"iter"
	mathrand "math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/millrace/millrace/store"
)

// client is a service's protocol: each method sends its request once, or a few
// for a list.
type client interface {
	// put makes a whole object with a mark, if there is none.
	put(ctx context.Context, name, mark string, data []byte) error
	// begin begins an object of several pieces.
	begin(ctx context.Context, name, mark string) (upload, error)
	// mark returns an object's mark.
	mark(ctx context.Context, name string) (string, error)
	get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error)
	list(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error]
	remove(ctx context.Context, name string) error
	// judge says what an error of the others means.
	judge(error) verdict
}

// upload is an object on its way.
type upload interface {
	// piece sends the nth piece, which may have been sent before. All but the last
	// one have pieceBytes.
	piece(ctx context.Context, n int, data []byte, last bool) error
	// finish makes the object of the pieces, if there is none.
	finish(ctx context.Context) error
	abort(ctx context.Context)
}

// verdict is what an error means to whoever could try again.
type verdict int

const (
	final   verdict = iota // it would fail again
	exists                 // the name is taken
	missing                // no object has the name
	beyond                 // a range begins behind an object's end
	passing                // it may have been done or not, and may be tried again
)

const (
	// pieceBytes is what is sent as a whole. A Create holds one piece in memory,
	// in a buffer that has up to twice its size. S3 wants at least 5 MiB, and takes
	// 10,000 pieces.
	pieceBytes  = 8 << 20
	maxTries    = 5
	firstPause  = 100 * time.Millisecond
	abortWithin = 10 * time.Second
)

// bucket is a store in a bucket.
type bucket struct{ client }

var _ store.Store = (*bucket)(nil)

// again repeats what fails in passing.
func (b *bucket) again(ctx context.Context, do func() error) error {
	pause := firstPause
	for try := 1; ; try++ {
		err := do()
		if err == nil || try == maxTries || ctx.Err() != nil || b.judge(err) != passing {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(mathrand.N(pause)):
			pause *= 2
		}
	}
}

// markKey is what an object's mark is called among its metadata.
const markKey = "writer"

// Create makes an object. When a reply is lost, the next try meets what the one
// before has made: so each Create has a mark, by which it knows its own.
func (b *bucket) Create(ctx context.Context, name string, content io.Reader) error {
	err := store.CheckName(name)
	if err == nil {
		mark := rand.Text()
		if err = b.create(ctx, name, mark, bufio.NewReader(content)); err != nil {
			err = b.settle(ctx, name, mark, err)
		}
	}
	if err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	return nil
}

// settle finds out who made an object that could not be created.
func (b *bucket) settle(ctx context.Context, name, mark string, err error) error {
	if b.judge(err) == final {
		return err
	}
	var found string
	asked := b.again(ctx, func() (err error) {
		found, err = b.mark(ctx, name)
		return err
	})
	switch {
	case asked != nil:
		return err
	case found == mark:
		return nil
	}
	return store.ErrExists
}

func (b *bucket) create(ctx context.Context, name, mark string, content *bufio.Reader) error {
	var buffer bytes.Buffer
	last, err := next(&buffer, content)
	if err != nil {
		return err
	}
	if last {
		return b.again(ctx, func() error { return b.put(ctx, name, mark, buffer.Bytes()) })
	}
	var u upload
	err = b.again(ctx, func() (err error) {
		u, err = b.begin(ctx, name, mark)
		return err
	})
	if err != nil {
		return err
	}
	if err = b.send(ctx, u, &buffer, content); err != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortWithin)
		defer cancel()
		u.abort(ctx)
	}
	return err
}

// send sends the piece in the buffer and all that follow.
func (b *bucket) send(ctx context.Context, u upload, buffer *bytes.Buffer, content *bufio.Reader) error {
	last := false
	for n := 0; ; n++ {
		err := b.again(ctx, func() error { return u.piece(ctx, n, buffer.Bytes(), last) })
		if err != nil {
			return err
		}
		if last {
			return u.finish(ctx)
		}
		if last, err = next(buffer, content); err != nil {
			return err
		}
	}
}

// next fills a buffer with the next piece, and says whether it is the last.
func next(buffer *bytes.Buffer, content *bufio.Reader) (last bool, err error) {
	buffer.Reset()
	if _, err = io.CopyN(buffer, content, pieceBytes); err == nil {
		_, err = content.Peek(1)
	}
	if err == io.EOF { // one that is wrapped is no end, but a failure
		return true, nil
	}
	return false, err
}

// Read returns a part of an object.
func (b *bucket) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	r := &reader{ctx: ctx, bucket: b, name: name, offset: offset, left: length}
	err := store.CheckName(name)
	if err == nil {
		err = r.open()
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return r, nil
}

// reader reads an object, and goes on where a connection broke: objects never
// change.
type reader struct {
	ctx    context.Context
	bucket *bucket
	name   string
	offset int64
	left   int64 // bytes that are wanted; negative for all
	body   io.ReadCloser
	breaks int
}

func (r *reader) open() error {
	err := r.bucket.again(r.ctx, func() error {
		length := r.left
		if length == 0 {
			length = 1 // no service can be asked for nothing
		}
		body, err := r.bucket.get(r.ctx, r.name, r.offset, length)
		if err == nil { // else there is still the last one to be closed
			r.body = body
		}
		return err
	})
	switch {
	case err == nil:
		return nil
	case r.bucket.judge(err) == missing:
		return store.ErrMissing
	case r.bucket.judge(err) == beyond:
		r.body = http.NoBody
		return nil
	}
	return err
}

// Read reads on.
func (r *reader) Read(p []byte) (int, error) {
	if r.left == 0 {
		return 0, io.EOF
	}
	if r.left > 0 {
		p = p[:min(int64(len(p)), r.left)]
	}
	n, err := r.body.Read(p)
	r.offset += int64(n)
	if r.left > 0 {
		r.left -= int64(n)
	}
	if err == nil || err == io.EOF || r.ctx.Err() != nil || r.breaks == maxTries {
		return n, err
	}
	r.breaks++
	r.body.Close()
	if r.left != 0 {
		err = r.open()
	}
	return n, err
}

// Close ends the request.
func (r *reader) Close() error { return r.body.Close() }

// List returns objects by their names. What has no name that an object of a store
// could have is passed over.
func (b *bucket) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		if strings.Contains("/"+prefix, "/../") {
			return // no object has such a name, and some servers answer with an error
		}
		last := after
		var disorder error // which trying again would hide
		err := b.again(ctx, func() error {
			for o, err := range b.list(ctx, prefix, last) {
				if err != nil {
					return err
				} else if o.Name < last {
					disorder = fmt.Errorf("the bucket doesn't list objects in the order of their names: %s comes after %s", o.Name, last)
					return nil
				}
				isNew := o.Name > last
				last = o.Name
				if isNew && store.CheckName(o.Name) == nil && !yield(o, nil) {
					return nil
				}
			}
			return nil
		})
		if err = cmp.Or(err, disorder); err != nil {
			yield(store.Object{}, fmt.Errorf("list %q: %w", prefix, err))
		}
	}
}

// Delete removes an object.
func (b *bucket) Delete(ctx context.Context, name string) error {
	err := store.CheckName(name)
	if err == nil {
		err = b.again(ctx, func() error { return b.remove(ctx, name) })
	}
	if err != nil && b.judge(err) != missing {
		return fmt.Errorf("delete %s: %w", name, err)
	}
	return nil
}

// Close lets connections that nobody uses go.
func (b *bucket) Close() error {
	transport.CloseIdleConnections()
	return nil
}
