// Package storetest provides the test suite that every Store must pass, a store that injects
// faults, and emulators of cloud buckets. Only tests use it.
package storetest

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/storage/store"
)

// RunSuite runs the suite. Each test uses a folder of its own. largeObjectBytes is an object size that needs a
// multipart upload, if the store has multipart uploads.
func RunSuite(t *testing.T, s store.Store, largeObjectBytes int) {
	for name, test := range map[string]func(storeTester){
		"create":             storeTester.testCreate,
		"empty":              storeTester.testEmptyObject,
		"ranges":             storeTester.testRangeReads,
		"list":               storeTester.testList,
		"delete":             storeTester.testDelete,
		"names":              storeTester.testNameValidation,
		"failed content":     func(t storeTester) { t.testFailedUpload(10); t.testFailedUpload(largeObjectBytes) },
		"concurrent creates": func(t storeTester) { t.testConcurrentCreates(16, 1000) },
		"large":              func(t storeTester) { t.testLargeObject(largeObjectBytes) },
		"check":              func(t storeTester) { t.mustSucceed(store.CheckGuarantees(t.Context(), t.Store)) },
		"cancelled":          storeTester.testCancelledCreate,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(storeTester{t, store.WithPrefix(s, strings.ToLower(rand.Text()))})
		})
	}
}

type storeTester struct {
	*testing.T
	store.Store
}

func (t storeTester) mustSucceed(err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (t storeTester) wantError(err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func (t storeTester) createObjects(names ...string) {
	t.Helper()
	for _, name := range names {
		t.mustSucceed(t.Create(t.Context(), name, strings.NewReader("of "+name)))
	}
}

func (t storeTester) readRange(name string, offset, length int64) string {
	t.Helper()
	r, err := t.Read(t.Context(), name, offset, length)
	t.mustSucceed(err)
	defer r.Close()
	data, err := io.ReadAll(r)
	t.mustSucceed(err)
	return string(data)
}

func (t storeTester) wantContent(name, want string) {
	t.Helper()
	if got := t.readRange(name, 0, -1); got != want {
		t.Errorf("%s has %d bytes, want %d; it begins with %.40q, want %.40q", name, len(got), len(want), got, want)
	}
}

func (t storeTester) wantList(prefix, after string, want ...string) {
	t.Helper()
	var got []string
	for o, err := range t.List(t.Context(), prefix, after) {
		t.mustSucceed(err)
		if o.Size != int64(len("of "+o.Name)) || o.ModifiedAt.IsZero() {
			t.Errorf("the object has a wrong size or no time: %+v", o)
		}
		got = append(got, o.Name)
	}
	if !slices.Equal(got, want) {
		t.Errorf("list %q after %q: got %q, want %q", prefix, after, got, want)
	}
}

func (t storeTester) testCreate() {
	_, err := t.Read(t.Context(), "log/1", 0, -1)
	t.wantError(err, store.ErrMissing)
	t.createObjects("log/1")
	t.wantContent("log/1", "of log/1")
	t.wantError(t.Create(t.Context(), "log/1", strings.NewReader("other")), store.ErrExists)
	t.wantContent("log/1", "of log/1")
	_, err = t.Read(t.Context(), "log/2", 0, -1)
	t.wantError(err, store.ErrMissing)
}

func (t storeTester) testEmptyObject() {
	t.mustSucceed(t.Create(t.Context(), "a", strings.NewReader("")))
	t.wantContent("a", "")
	if got := t.readRange("a", 0, 5) + t.readRange("a", 5, -1); got != "" {
		t.Errorf("got %q from an empty object", got)
	}
	t.wantError(t.Create(t.Context(), "a", strings.NewReader("x")), store.ErrExists)
}

func (t storeTester) testRangeReads() {
	t.mustSucceed(t.Create(t.Context(), "a", strings.NewReader("0123456789")))
	for _, r := range []struct {
		offset, length int64
		want           string
	}{{0, -1, "0123456789"}, {3, 4, "3456"}, {3, -1, "3456789"}, {8, 5, "89"}, {0, 0, ""}, {4, 0, ""}, {10, -1, ""}, {10, 5, ""}, {99, -1, ""}, {99, 1, ""}} {
		if got := t.readRange("a", r.offset, r.length); got != r.want {
			t.Errorf("%d bytes from %d: got %q, want %q", r.length, r.offset, got, r.want)
		}
	}
}

// testList checks that List returns names in byte order. "-" and "." sort before "/", and digits and letters sort
// after it.
func (t storeTester) testList() {
	names := []string{"a-b", "a.b/c", "a/1", "a/2/x", "a/2/y", "a/3", "a0", "b/1", "c"}
	t.createObjects("b/1", "a/3", "c", "a/2/y", "a/2/x", "a-b", "a0", "a.b/c", "a/1")
	t.wantList("", "", names...)
	for i, after := range names {
		t.wantList("", after, names[i+1:]...)
	}

	t.wantList("a/", "", "a/1", "a/2/x", "a/2/y", "a/3")
	t.wantList("a/", "a/2", "a/2/x", "a/2/y", "a/3")
	t.wantList("a/", "a/2/z", "a/3")
	t.wantList("a/2/", "a/2/x", "a/2/y")
	t.wantList("a/2/", "a/1", "a/2/x", "a/2/y")
	t.wantList("a", "a/2/y", "a/3", "a0")
	t.wantList("a/2", "", "a/2/x", "a/2/y")
	t.wantList("a/2", "b")
	t.wantList("nothing/there/", "")
	t.wantList("../", "")
	for o, err := range t.List(t.Context(), "", "") { // stopping early must work
		t.mustSucceed(err)
		t.Log(o.Name)
		break
	}
}

func (t storeTester) testDelete() {
	t.createObjects("a/b/c", "a/d")
	t.mustSucceed(t.Delete(t.Context(), "a/b/c"))
	t.mustSucceed(t.Delete(t.Context(), "a/b/c"))
	t.mustSucceed(t.Delete(t.Context(), "never/was/there"))
	_, err := t.Read(t.Context(), "a/b/c", 0, -1)
	t.wantError(err, store.ErrMissing)
	t.wantList("", "", "a/d")
	t.createObjects("a/b/c")
	t.wantList("", "", "a/b/c", "a/d")
}

func (t storeTester) testNameValidation() {
	long := strings.Repeat("x", 200)
	for _, name := range []string{"A-z_0.9", long + "/" + long} {
		t.createObjects(name)
		t.wantContent(name, "of "+name)
	}
	for _, name := range []string{"", "/", "a/", "/a", "a//b", ".", "..", "a/../b", "../../a", ".a", "a.", "a b", "a\\b", "a\x00", "ä", "a:b", "%41", long + "x", strings.Repeat("x/", 300) + "x"} {
		t.wantError(t.Create(t.Context(), name, strings.NewReader("")), store.ErrInvalidName)
		if _, err := t.Read(t.Context(), name, 0, -1); err == nil {
			t.Errorf("Read accepts the invalid name %q", name)
		}
	}
}

// testFailedUpload checks that Create leaves no object behind if reading the content fails. The read fails with the
// error of a broken connection, which a store could easily mistake for the end of the content.
func (t storeTester) testFailedUpload(size int) {
	broken := io.ErrUnexpectedEOF
	name := fmt.Sprint("half/", size)
	content := io.MultiReader(bytes.NewReader(randomBytes(size)), failingReader{broken})
	t.wantError(t.Create(t.Context(), name, content), broken)
	_, err := t.Read(t.Context(), name, 0, -1)
	t.wantError(err, store.ErrMissing)
	t.mustSucceed(t.Create(t.Context(), name, bytes.NewReader(randomBytes(size))))
}

type failingReader struct{ error }

func (f failingReader) Read([]byte) (int, error) { return 0, f.error }

// testConcurrentCreates checks that exactly one of n creates succeeds, and that the others can
// read the object as soon as they get ErrExists.
func (t storeTester) testConcurrentCreates(n, size int) {
	for round := range 5 {
		name := fmt.Sprint("contested/", round)
		contents := make([][]byte, n)
		errs := make([]error, n)
		var group sync.WaitGroup
		for i := range n {
			contents[i] = randomBytes(size)
			group.Go(func() {
				errs[i] = t.Create(t.Context(), name, bytes.NewReader(contents[i]))
				if errors.Is(errs[i], store.ErrExists) {
					t.readRange(name, 0, 1)
				}
			})
		}

		group.Wait()
		won := slices.Index(errs, nil)
		if won < 0 {
			t.Fatal(errors.Join(errs...))
		}

		t.wantContent(name, string(contents[won]))
		for i, err := range errs {
			if i != won {
				t.wantError(err, store.ErrExists)
			}
		}
	}
}

func (t storeTester) testLargeObject(size int) {
	content := randomBytes(size)
	t.mustSucceed(t.Create(t.Context(), "large", bytes.NewReader(content)))
	t.wantContent("large", string(content))
	if got := t.readRange("large", int64(size)-1000, 10); got != string(content[size-1000:][:10]) {
		t.Error("a range of the large object has wrong bytes")
	}
	t.wantError(t.Create(t.Context(), "large", bytes.NewReader(content[1:])), store.ErrExists)
	t.wantContent("large", string(content))
}

func (t storeTester) testCancelledCreate() {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	t.wantError(t.Create(ctx, "a", strings.NewReader("x")), context.Canceled)
	_, err := t.Read(t.Context(), "a", 0, -1)
	t.wantError(err, store.ErrMissing)
}

func randomBytes(size int) []byte {
	data := make([]byte, size)
	rand.Read(data) //nolint:errcheck // it never fails
	return data
}
