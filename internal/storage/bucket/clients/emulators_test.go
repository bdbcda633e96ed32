package clients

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
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// emulatorTest is a test with a bucket of its own.
type emulatorTest struct {
	*testing.T
	*cloudBucket
	data *storetest.Bucket
}

func TestBucket_ConformsOnEmulators(t *testing.T) {
	isolateEnvironment(t)
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) {
			first := storetest.NewBucket(t, scheme)
			first.Setenv()
			start := func(t *testing.T) emulatorTest {
				data := first.Server.NewBucket(t)
				return emulatorTest{t, open(t, data.DataRootURL("")).(*cloudBucket), data}
			}
			// This subtest runs on its own, because it changes the environment.
			t.Run("credentials", func(t *testing.T) { start(t).credentials() })
			for name, test := range map[string]func(emulatorTest){
				"literal keys":       emulatorTest.literalKeys,
				"listings":           emulatorTest.listings,
				"pages":              emulatorTest.pages,
				"ranges":             emulatorTest.ranges,
				"versions":           emulatorTest.versions,
				"broken connections": emulatorTest.brokenConnections,
				"ignored ranges":     emulatorTest.ignoredRanges,
				"gzip":               emulatorTest.gzipStaysCompressed,
				"throttling":         emulatorTest.throttling,
				"lost responses":     emulatorTest.lostResponses,
				"failed upload":      emulatorTest.failedUpload,
				"copy and delete":    emulatorTest.copyAndDelete,
				"empty folders":      emulatorTest.emptyFolders,
				"large copy":         emulatorTest.largeCopy,
				"missing bucket":     emulatorTest.missingBucket,
			} {
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					test(start(t))
				})
			}
		})
	}
}

func (e emulatorTest) put(key, content string) bucket.Object {
	e.Helper()
	e.data.Put(key, content)
	o, err := e.Stat(e.Context(), key)
	must.OK(e.T, err)
	return o
}

func (e emulatorTest) wantList(prefix, after string, oneLevel bool, want ...string) {
	e.Helper()
	if got, err := listKeys(e.T, e, prefix, after, oneLevel); err != nil || !slices.Equal(got, want) {
		e.Errorf("list %q after %q: got %q, %v; want %q", prefix, after, got, err, want)
	}
}

// withProviderClient runs a request with the cloud's own client.
func (e emulatorTest) withProviderClient(request func(providerClient) error) {
	e.Helper()
	must.OK(e.T, e.runWithRetries(e.Context(), "", request))
}

// skipUnlessFullS3 skips a large test unless the full tests were requested and the server is MinIO. On the other
// emulators, such a test would take minutes.
func (e emulatorTest) skipUnlessFullS3() {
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
func (e emulatorTest) literalKeys() {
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

func (e emulatorTest) listings() {
	for _, key := range []string{"d/", "d/a-b", "d/a/1", "d/a/2", "d/a_$folder$", "d/empty", "e"} {
		e.data.Put(key, "")
	}
	e.withProviderClient(func(c providerClient) (err error) {
		if a, isAzure := c.(azureClient); isAzure {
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
	e.data.InjectOnce(storetest.MatchOps(storetest.OpList), storetest.Fault{TruncateBody: true, AfterBytes: 100})
	e.wantList("d/a/", "", false, "d/a/1", "d/a/2")
}

func (e emulatorTest) pages() {
	e.skipUnlessFullS3()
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

func (e emulatorTest) ranges() {
	for _, content := range []string{"0123456789", ""} {
		wantRanges(e.T, e, e.put("a", content), content)
	}
}

func (e emulatorTest) versions() {
	old := e.put("a", "the first version")
	e.data.InjectOnce(storetest.MatchOps(storetest.OpRead), storetest.Fault{TruncateBody: true, AfterBytes: 4})
	r, err := e.Read(e.Context(), bucket.Object{Key: "a"}, 0, -1)
	must.OK(e.T, err)
	defer r.Close()
	e.data.Put("a", "a second")
	_, err = io.ReadAll(r)
	wantError(e.T, err, bucket.ErrChanged, e.data.URL("a"))
	for _, offset := range []int64{0, 12} {
		_, err = readContent(e.T, e, old, offset, 3)
		wantError(e.T, err, bucket.ErrChanged)
	}
	e.data.Remove("a")
	_, err = readContent(e.T, e, old, 0, 3)
	wantError(e.T, err, fs.ErrNotExist)
}

func (e emulatorTest) brokenConnections() {
	want := noise(1000)
	o := e.put("a", want)
	faults := []storetest.Fault{{DropRequest: true}, {TruncateBody: true, AfterBytes: 1}, {TruncateBody: true}, {TruncateBody: true, AfterBytes: 400}, {HTTPStatus: 500}, {}}
	var n atomic.Int64
	e.data.SetFaultHook(func(storetest.Request) storetest.Fault { return faults[min(int(n.Add(1)), len(faults))-1] })
	wantContent(e.T, e, o, 10, 900, want[10:910])
	if got := e.data.BytesRead(); got != 900 {
		e.Errorf("%d bytes were sent for 900: %v", got, e.data.Requests())
	}
}

func (e emulatorTest) ignoredRanges() {
	o := e.put("a", "0123456789")
	for _, header := range [][]string{nil, {"bytes 0-2/10"}, {"nonsense"}} {
		e.data.SetFaultHook(func(storetest.Request) storetest.Fault {
			return storetest.Fault{OnResponse: func(r *http.Response) { r.StatusCode, r.Header["Content-Range"] = 200, header }}
		})
		_, err := readContent(e.T, e, o, 4, 3)
		wantError(e.T, err, bucket.ErrRefused, "ignores the range")
	}
}

func (e emulatorTest) gzipStaysCompressed() {
	if e.location.Scheme != location.Google {
		return
	}
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	fmt.Fprint(w, strings.Repeat("line\n", 100))
	must.OK(e.T, w.Close())
	e.withProviderClient(func(c providerClient) error {
		g := c.(gcsClient)
		_, err := g.sendAndDiscardBody(e.Context(), http.MethodPost, g.uploadsURL+"?uploadType=media&name=a.gz&contentEncoding=gzip", nil, nil, packed.Bytes())
		return err
	})
	wantRanges(e.T, e, bucket.Object{Key: "a.gz"}, packed.String())
}

// The server holds back its responses until the number of concurrent requests reaches DefaultConcurrency. So the test
// hangs if the client sends fewer at once.
func (e emulatorTest) throttling() {
	o := e.put("a", "content")
	var arrived atomic.Int64
	all := make(chan struct{})
	e.data.SetFaultHook(func(storetest.Request) storetest.Fault {
		if n := arrived.Add(1); n > bucket.DefaultConcurrency {
			return storetest.Fault{}
		} else if n == bucket.DefaultConcurrency {
			close(all)
		}
		<-all
		return storetest.Fault{HTTPStatus: 503, ErrorCode: "SlowDown"}
	})
	var group sync.WaitGroup
	for range bucket.DefaultConcurrency {
		group.Go(func() { wantContent(e.T, e, o, 0, -1, "content") })
	}
	group.Wait()
	if got := int(e.limiter.limit); got > maxConcurrentRequests/2 {
		e.Errorf("one burst of throttling leaves a budget of %d, want at most half of %d", got, maxConcurrentRequests)
	}
}

func (e emulatorTest) lostResponses() {
	var seen sync.Map
	e.data.SetFaultHook(func(r storetest.Request) storetest.Fault {
		_, again := seen.LoadOrStore(fmt.Sprint(r.HTTP.Method, r.HTTP.URL, r.RequestBytes), true)
		// Don't lose the response to a part on Google's emulator, because it would append the retried part a
		// second time.
		appends := r.Op == storetest.OpUploadPart && e.location.Scheme == location.Google
		return storetest.Fault{DropResponse: !again && !appends}
	})
	for key, want := range map[string]string{"small": "x", "large": noise(uploadPartBytes + 5)} {
		must.OK(e.T, e.Create(e.Context(), key, strings.NewReader(want)))
		wantError(e.T, e.Create(e.Context(), key, strings.NewReader("other")), fs.ErrExist)
		if e.data.Get(key) != want {
			e.Errorf("%s has the wrong content", key)
		}
		must.OK(e.T, e.Delete(e.Context(), key))
	}
}

func (e emulatorTest) failedUpload() {
	broken := io.MultiReader(bytes.NewReader(make([]byte, uploadPartBytes+1)), iotest.ErrReader(io.ErrUnexpectedEOF))
	if err := e.Create(e.Context(), "a", broken); err != io.ErrUnexpectedEOF {
		e.Errorf("got %v, want the content's error", err)
	}
	e.wantList("", "", false)
	aborted := slices.ContainsFunc(e.data.Requests(), func(r storetest.Request) bool { return r.HTTP.Method == http.MethodDelete })
	if !aborted && e.location.Scheme != location.Azure {
		e.Errorf("the upload was left open: %v", e.data.Requests())
	}
}

func (e emulatorTest) copyAndDelete() {
	from := e.put("from", "new")
	e.data.Put("to", "old content")
	e.data.InjectOnce(storetest.MatchOps(storetest.OpCopy), storetest.Fault{DropResponse: true})
	must.OK(e.T, e.Copy(e.Context(), from, "to"))
	e.data.InjectOnce(storetest.MatchOps(storetest.OpDelete), storetest.Fault{HTTPStatus: 503})
	must.OK(e.T, e.Delete(e.Context(), "from", "never there"))
	wantError(e.T, e.Copy(e.Context(), from, "to"), fs.ErrNotExist, e.data.URL("from"))
	wantError(e.T, e.Delete(e.Context(), ""), bucket.ErrRefused)
	ctx, cancel := context.WithCancel(e.Context())
	cancel()
	if err := e.Delete(ctx, "to", "other"); !errors.Is(err, context.Canceled) {
		e.Errorf("got %v from a cancelled delete", err)
	}
	if got := e.data.Get("to"); got != "new" {
		e.Errorf("the copy holds %q", got)
	}
}

func (e emulatorTest) emptyFolders() {
	for _, key := range []string{"d/a/b/c/1", "d/a/e/1", "d/a2/1", "d/full/1", "d/object"} {
		must.OK(e.T, e.Create(e.Context(), key, strings.NewReader("")))
	}
	must.OK(e.T, e.Delete(e.Context(), "d/a/b/c/1", "d/a/e/1", "d/a2/1"))
	for _, folder := range []string{"d/a", "d/object", "d/absent"} {
		must.OK(e.T, e.DeleteEmptyFolder(e.Context(), folder))
	}

	if e.location.Scheme == location.Azure {
		wantError(e.T, e.DeleteEmptyFolder(e.Context(), "d/full"), bucket.ErrRefused, "DirectoryIsNotEmpty")
		e.wantList("d/", "", true, "d/a2/", "d/full/", "d/object")
	}
	e.wantList("", "", false, "d/full/1", "d/object")
}

func (e emulatorTest) largeCopy() {
	e.skipUnlessFullS3()
	want := noise(copyPartBytes + 5)
	must.OK(e.T, e.Create(e.Context(), "from", strings.NewReader(want)))
	e.data.Put("to", "old content")
	must.OK(e.T, e.Copy(e.Context(), bucket.Object{Key: "from", Size: int64(len(want))}, "to"))
	if e.data.Get("to") != want {
		e.Error("the copy differs")
	}
}

func (e emulatorTest) missingBucket() {
	b := open(e.T, strings.Replace(e.data.DataRootURL(""), e.data.Name, "absent", 1))
	for _, err := range tryReading(e.T, b) {
		wantError(e.T, err, bucket.ErrSetup, "://absent/a", "the bucket doesn't exist")
	}
}

// credentials tries wrong credentials, and no credentials. Google's emulator doesn't check credentials.
func (e emulatorTest) credentials() {
	o := e.put("a", "content")
	wantDenied := func(texts ...string) {
		e.Helper()
		for _, err := range tryReading(e.T, open(e.T, e.data.DataRootURL(""))) {
			wantError(e.T, err, fs.ErrPermission, texts...)
		}
	}
	switch c := (*e.currentClient.Load()).(type) {
	case *s3Client:
		e.Setenv("AWS_SECRET_ACCESS_KEY", secret)
		wantDenied("are invalid", "AWS_PROFILE")
		e.Setenv("AWS_ACCESS_KEY_ID", "")
		wantDenied("no credentials were found")
		policy := `{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject","Resource":"arn:aws:s3:::` + c.bucket + `/*"}]}`
		must.OK(e.T, c.callInBucketRegion(e.Context(), func(core *minio.Core) error { return core.SetBucketPolicy(e.Context(), c.bucket, policy) }))
	case azureClient:
		useToken := func(lifetime time.Duration) {
			address, err := c.GetSASURL(sas.ContainerPermissions{Read: true, List: true}, time.Now().Add(lifetime), nil)
			must.OK(e.T, err)
			e.Setenv("AZURE_STORAGE_SAS_TOKEN", address[strings.Index(address, "?"):])
		}
		e.Setenv("AZURE_STORAGE_CONNECTION_STRING", fmt.Sprintf("AccountName=%s;AccountKey=%s;BlobEndpoint=%s/%[1]s", os.Getenv("AZURE_STORAGE_ACCOUNT"), os.Getenv("AZURE_STORAGE_KEY"), e.data.Endpoint))
		e.Setenv("AZURE_STORAGE_KEY", "")
		wantContent(e.T, open(e.T, e.data.URL("")), o, 0, -1, "content")
		useToken(time.Hour)
		wantContent(e.T, open(e.T, e.data.DataRootURL("")), o, 0, -1, "content")
		useToken(-time.Hour)
		wantDenied()
		e.Setenv("AZURE_STORAGE_SAS_TOKEN", "")
		wantDenied("no credentials were found", "az login")
		_, err := c.SetAccessPolicy(e.Context(), &container.SetAccessPolicyOptions{Access: new(container.PublicAccessTypeContainer)})
		must.OK(e.T, err)
	}
	wantContent(e.T, open(e.T, e.data.DataRootURL("")), o, 0, -1, "content") // the bucket is public now
}
