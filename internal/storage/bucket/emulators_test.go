package bucket

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/sas"
	"github.com/minio/minio-go/v7"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// emulated is a test with a bucket of its own.
type emulated struct {
	*testing.T
	*cloud
	data *storetest.Bucket
}

func TestBucketsOfEmulators(t *testing.T) {
	isolate(t)
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) {
			first := storetest.NewBucket(t, scheme)
			first.Setenv()
			start := func(t *testing.T) emulated {
				data := first.Server.NewBucket(t)
				return emulated{t, open(t, data.Root("")).(*cloud), data}
			}
			// This subtest runs on its own, because it changes the environment.
			t.Run("credentials", func(t *testing.T) { start(t).credentials() })
			for name, test := range map[string]func(emulated){
				"literal keys":       emulated.literalKeys,
				"listings":           emulated.listings,
				"pages":              emulated.pages,
				"ranges":             emulated.ranges,
				"versions":           emulated.versions,
				"broken connections": emulated.brokenConnections,
				"ignored ranges":     emulated.ignoredRanges,
				"gzip":               emulated.gzipStaysPacked,
				"throttling":         emulated.throttling,
				"lost responses":     emulated.lostResponses,
				"failed upload":      emulated.failedUpload,
				"copy and delete":    emulated.copyAndDelete,
				"large copy":         emulated.largeCopy,
				"missing bucket":     emulated.missingBucket,
			} {
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					test(start(t))
				})
			}
		})
	}
}

func (e emulated) put(key, content string) Object {
	e.Helper()
	e.data.Put(key, content)
	o, err := e.Stat(e.Context(), key)
	must.OK(e.T, err)
	return o
}

func (e emulated) wantList(prefix, after string, oneLevel bool, want ...string) {
	e.Helper()
	if got, err := keys(e.T, e, prefix, after, oneLevel); err != nil || !slices.Equal(got, want) {
		e.Errorf("list %q after %q: got %q, %v; want %q", prefix, after, got, err, want)
	}
}

// raw runs a request with the cloud's own client.
func (e emulated) raw(request func(client) error) {
	e.Helper()
	must.OK(e.T, e.do(e.Context(), "", request))
}

// needFull skips a large test unless the full tests were requested and the server is MinIO. On the other
// emulators, such a test would take minutes.
func (e emulated) needFull() {
	if os.Getenv("BUCKET_TESTS") != "full" || e.location.Scheme != location.S3 {
		e.Skip("only for S3, with BUCKET_TESTS=full")
	}
}

func noise(size int) string {
	data := make([]byte, size)
	rand.NewChaCha8([32]byte{}).Read(data) //nolint:errcheck // it never fails
	return string(data)
}

// Each key is also read with the version from the listing, because servers spell that version differently than in
// a GET.
func (e emulated) literalKeys() {
	names := []string{"100%", "a b", "a#b", "a%20b", "a&b=<c>", "a+b", "a?b", "country=AT/x.csv", "ä"}
	for _, key := range names {
		must.OK(e.T, e.Create(e.Context(), key, strings.NewReader(key)))
	}
	e.wantList("", "", false, names...)
	e.wantList("a+", "", false, "a+b")
	for o, err := range e.List(e.Context(), "", "", false) {
		must.OK(e.T, err)
		if same, err := e.Stat(e.Context(), o.Key); err != nil || same.Version != o.Version || o.Version == "" {
			e.Errorf("listed as %+v, and described as %+v, %v", o, same, err)
		}
		wantContent(e.T, e, o, 0, -1, o.Key)
		must.OK(e.T, e.Copy(e.Context(), o, "copy/"+o.Key))
		if got := e.data.Get("copy/" + o.Key); got != o.Key {
			e.Errorf("the copy of %q holds %q", o.Key, got)
		}
		names = append(names, "copy/"+o.Key)
	}
	must.OK(e.T, e.Delete(e.Context(), names...))
	if left := e.data.Keys(""); len(left) > 0 {
		e.Errorf("not deleted: %q", left)
	}
}

func (e emulated) listings() {
	for _, key := range []string{"d/", "d/a-b", "d/a/1", "d/a/2", "d/a_$folder$", "d/empty", "e"} {
		e.data.Put(key, "")
	}
	e.raw(func(c client) (err error) {
		if a, isAzure := c.(azure); isAzure {
			_, err = a.NewBlockBlobClient("d/a").Upload(e.Context(), azureBody(nil), &blockblob.UploadOptions{Metadata: map[string]*string{"hdi_isfolder": new("true")}})
		}
		return err
	})
	e.wantList("d/", "", false, "d/a-b", "d/a/1", "d/a/2", "d/empty")
	e.wantList("d/", "d/a/1", false, "d/a/2", "d/empty")
	e.wantList("d/", "", true, "d/a-b", "d/a/", "d/empty")
	e.wantList("d/", "d/a/1", true, "d/empty")
	e.wantList("", "", true, "d/", "e")
	e.wantList("none/", "", true)
	for _, folder := range []string{"", "d/", "d/a"} {
		_, err := e.Stat(e.Context(), folder)
		wantError(e.T, err, fs.ErrNotExist)
	}
	e.data.Once(storetest.Is(storetest.List), storetest.Fault{Cut: true, After: 100})
	e.wantList("d/a/", "", false, "d/a/1", "d/a/2")
}

func (e emulated) pages() {
	e.needFull()
	contents := map[string]string{}
	for i := range 1100 { // a page has 1,000 keys
		contents[fmt.Sprint("k", i)] = ""
	}
	e.data.PutAll(contents)
	all := slices.Sorted(maps.Keys(contents))
	e.wantList("", "", false, all...)
	e.wantList("", all[9], true, all[10:]...)
	must.OK(e.T, e.Delete(e.Context(), all[1:]...))
	e.wantList("", "", false, all[0])
}

func (e emulated) ranges() {
	for _, content := range []string{"0123456789", ""} {
		wantRanges(e.T, e, e.put("a", content), content)
	}
}

func (e emulated) versions() {
	old := e.put("a", "the first version")
	e.data.Once(storetest.Is(storetest.Read), storetest.Fault{Cut: true, After: 4})
	r, err := e.Read(e.Context(), Object{Key: "a"}, 0, -1)
	must.OK(e.T, err)
	defer r.Close()
	e.data.Put("a", "a second")
	_, err = io.ReadAll(r)
	wantError(e.T, err, ErrChanged, e.data.URL("a"))
	for _, offset := range []int64{0, 12} {
		_, err = content(e.T, e, old, offset, 3)
		wantError(e.T, err, ErrChanged)
	}
	e.data.Remove("a")
	_, err = content(e.T, e, old, 0, 3)
	wantError(e.T, err, fs.ErrNotExist)
}

func (e emulated) brokenConnections() {
	want := noise(1000)
	o := e.put("a", want)
	faults := []storetest.Fault{{Drop: true}, {Cut: true, After: 1}, {Cut: true}, {Cut: true, After: 400}, {Status: 500}, {}}
	var n atomic.Int64
	e.data.Hook(func(storetest.Request) storetest.Fault { return faults[min(int(n.Add(1)), len(faults))-1] })
	wantContent(e.T, e, o, 10, 900, want[10:910])
	if got := e.data.Bytes(); got != 900 {
		e.Errorf("%d bytes were sent for 900: %v", got, e.data.Requests())
	}
}

func (e emulated) ignoredRanges() {
	o := e.put("a", "0123456789")
	for _, header := range [][]string{nil, {"bytes 0-2/10"}, {"nonsense"}} {
		e.data.Hook(func(storetest.Request) storetest.Fault {
			return storetest.Fault{Answered: func(r *http.Response) { r.StatusCode, r.Header["Content-Range"] = 200, header }}
		})
		_, err := content(e.T, e, o, 4, 3)
		wantError(e.T, err, ErrRefused, "ignores the range")
	}
}

func (e emulated) gzipStaysPacked() {
	if e.location.Scheme != location.Google {
		return
	}
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	fmt.Fprint(w, strings.Repeat("line\n", 100))
	must.OK(e.T, w.Close())
	e.raw(func(c client) error {
		g := c.(google)
		_, err := g.do(e.Context(), http.MethodPost, g.uploads+"?uploadType=media&name=a.gz&contentEncoding=gzip", nil, nil, packed.Bytes())
		return err
	})
	wantRanges(e.T, e, Object{Key: "a.gz"}, packed.String())
}

// The server holds back its responses until the number of concurrent requests reaches Requests. So the test hangs
// if the client sends fewer at once.
func (e emulated) throttling() {
	o := e.put("a", "content")
	var arrived atomic.Int64
	all := make(chan struct{})
	e.data.Hook(func(storetest.Request) storetest.Fault {
		if n := arrived.Add(1); n > Requests {
			return storetest.Fault{}
		} else if n == Requests {
			close(all)
		}
		<-all
		return storetest.Fault{Status: 503, Code: "SlowDown"}
	})
	var group sync.WaitGroup
	for range Requests {
		group.Go(func() { wantContent(e.T, e, o, 0, -1, "content") })
	}
	group.Wait()
	if got := int(e.budget.limit); got > maxRequests/2 {
		e.Errorf("one burst of throttling leaves a budget of %d, want at most half of %d", got, maxRequests)
	}
}

func (e emulated) lostResponses() {
	var seen sync.Map
	e.data.Hook(func(r storetest.Request) storetest.Fault {
		_, again := seen.LoadOrStore(fmt.Sprint(r.HTTP.Method, r.HTTP.URL, r.Sent), true)
		// Don't lose the response to a part on Google's emulator, because it would append the retried part a
		// second time.
		appends := r.Op == storetest.Part && e.location.Scheme == location.Google
		return storetest.Fault{Lose: !again && !appends}
	})
	for key, want := range map[string]string{"small": "x", "large": noise(partBytes + 5)} {
		must.OK(e.T, e.Create(e.Context(), key, strings.NewReader(want)))
		wantError(e.T, e.Create(e.Context(), key, strings.NewReader("other")), fs.ErrExist)
		if e.data.Get(key) != want {
			e.Errorf("%s has the wrong content", key)
		}
		must.OK(e.T, e.Delete(e.Context(), key))
	}
}

func (e emulated) failedUpload() {
	broken := io.MultiReader(bytes.NewReader(make([]byte, partBytes+1)), iotest.ErrReader(io.ErrUnexpectedEOF))
	if err := e.Create(e.Context(), "a", broken); err != io.ErrUnexpectedEOF {
		e.Errorf("got %v, want the content's error", err)
	}
	e.wantList("", "", false)
	aborted := slices.ContainsFunc(e.data.Requests(), func(r storetest.Request) bool { return r.HTTP.Method == http.MethodDelete })
	if !aborted && e.location.Scheme != location.Azure {
		e.Errorf("the upload was left open: %v", e.data.Requests())
	}
}

func (e emulated) copyAndDelete() {
	from := e.put("from", "new")
	e.data.Put("to", "old content")
	e.data.Once(storetest.Is(storetest.Copy), storetest.Fault{Lose: true})
	must.OK(e.T, e.Copy(e.Context(), from, "to"))
	e.data.Once(storetest.Is(storetest.Delete), storetest.Fault{Status: 503})
	must.OK(e.T, e.Delete(e.Context(), "from", "never there"))
	wantError(e.T, e.Copy(e.Context(), from, "to"), fs.ErrNotExist, e.data.URL("from"))
	wantError(e.T, e.Delete(e.Context(), ""), ErrRefused)
	ctx, cancel := context.WithCancel(e.Context())
	cancel()
	if err := e.Delete(ctx, "to", "other"); !errors.Is(err, context.Canceled) {
		e.Errorf("got %v from a cancelled delete", err)
	}
	if got := e.data.Get("to"); got != "new" {
		e.Errorf("the copy holds %q", got)
	}
}

func (e emulated) largeCopy() {
	e.needFull()
	want := noise(copyPartBytes + 5)
	must.OK(e.T, e.Create(e.Context(), "from", strings.NewReader(want)))
	e.data.Put("to", "old content")
	must.OK(e.T, e.Copy(e.Context(), Object{Key: "from", Size: int64(len(want))}, "to"))
	if e.data.Get("to") != want {
		e.Error("the copy differs")
	}
}

func (e emulated) missingBucket() {
	b := open(e.T, strings.Replace(e.data.Root(""), e.data.Name, "absent", 1))
	for _, err := range tryReading(e.T, b) {
		wantError(e.T, err, ErrSetup, "://absent/a", "the bucket doesn't exist")
	}
}

// credentials tries wrong credentials, and no credentials. Google's emulator doesn't check credentials.
func (e emulated) credentials() {
	o := e.put("a", "content")
	wantDenied := func(texts ...string) {
		e.Helper()
		for _, err := range tryReading(e.T, open(e.T, e.data.Root(""))) {
			wantError(e.T, err, fs.ErrPermission, texts...)
		}
	}
	switch c := (*e.current.Load()).(type) {
	case *s3:
		e.Setenv("AWS_SECRET_ACCESS_KEY", secret)
		wantDenied("are invalid", "AWS_PROFILE")
		e.Setenv("AWS_ACCESS_KEY_ID", "")
		wantDenied("no credentials were found")
		policy := `{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::` + c.bucket + `/*"}]}`
		must.OK(e.T, c.call(e.Context(), func(core *minio.Core) error { return core.SetBucketPolicy(e.Context(), c.bucket, policy) }))
	case azure:
		useToken := func(lifetime time.Duration) {
			address, err := c.GetSASURL(sas.ContainerPermissions{Read: true, List: true}, time.Now().Add(lifetime), nil)
			must.OK(e.T, err)
			e.Setenv("AZURE_STORAGE_SAS_TOKEN", address[strings.Index(address, "?"):])
		}
		e.Setenv("AZURE_STORAGE_CONNECTION_STRING", fmt.Sprintf("AccountName=%s;AccountKey=%s;BlobEndpoint=%s/%[1]s", os.Getenv("AZURE_STORAGE_ACCOUNT"), os.Getenv("AZURE_STORAGE_KEY"), e.data.Endpoint))
		e.Setenv("AZURE_STORAGE_KEY", "")
		wantContent(e.T, open(e.T, e.data.URL("")), o, 0, -1, "content")
		useToken(time.Hour)
		wantContent(e.T, open(e.T, e.data.Root("")), o, 0, -1, "content")
		useToken(-time.Hour)
		wantDenied()
		e.Setenv("AZURE_STORAGE_SAS_TOKEN", "")
		wantDenied("no credentials were found", "az login")
		_, err := c.SetAccessPolicy(e.Context(), &container.SetAccessPolicyOptions{Access: new(container.PublicAccessTypeContainer)})
		must.OK(e.T, err)
	}
	wantContent(e.T, open(e.T, e.data.Root("")), o, 0, -1, "content") // the bucket is public now
}
