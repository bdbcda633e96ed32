//go:build unix

package e2e

import (
	"bufio"
	"encoding/json"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestRecord_BucketCommits(t *testing.T) {
	newRecordingEnv(t, "bucket-commits").serveFixtureBucket().recordJobs()
}

// This fixture adds a job that was killed when its commit list existed only as the outcome of its claim.
func TestRecord_Bucket(t *testing.T) {
	b := newRecordingEnv(t, "bucket").serveFixtureBucket()
	b.runUntilWritten(".outcome", bucketPartitionJob(1, "--append"))
	b.recordJobs()
}

func TestUpgrade_ResumesJobsThatWriteToBucket(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "bucket-commits", func(w *testEnv) { w.serveFixtureBucket().resumeJobs() })
}

// A job that overwrites another partition must first finish the decided commit.
func TestUpgrade_FinishesClaimedCommitInBucket(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "bucket", func(w *testEnv) {
		b := w.serveFixtureBucket()
		b.resumeJobs()
		w.runOK(bucketPartitionJob(2, "--overwrite-partitions")...)
		w.wantNumbers("partitioned", b.readNumbers("partitioned/k=*"), numberRange(1, 2))
	})
}

// recordJobs kills an incremental job's second run when it has written its commit list, and a stream when its offsets
// are ahead of its checkpoint. It then saves the bucket's objects.
func (b *fixtureBucket) recordJobs() {
	w := b.env
	w.addNumberFile(1)
	w.runOK(bucketIncrementalJob...)
	w.addNumberFile(2)
	b.runUntilWritten(source.CommitRecordName, bucketIncrementalJob)
	w.remove("in/1.csv", "in/2.csv")

	w.appendToLog("n", "1")
	b.streamLog(1, syscall.SIGINT)
	w.appendToLog("2")
	b.streamLog(2, syscall.SIGKILL)
	w.write("objects.json", string(must.Get(json.MarshalIndent(b.copyObjects(), "", "\t"))))
}

// resumeJobs restores the saved objects, and continues the jobs of recordJobs. The input of the interrupted run is
// gone, and a stream that ignored its offsets would write 2 again.
func (b *fixtureBucket) resumeJobs() {
	w := b.env
	var objects map[string][]byte
	must.OK(w, json.Unmarshal([]byte(w.read("objects.json")), &objects))
	for key, content := range objects {
		b.put(key, string(content))
	}

	w.addNumberFile(3)
	w.runOK(bucketIncrementalJob...)
	w.wantNumbers("appended", b.readNumbers("appended"), numberRange(1, 3))

	w.appendToLog("3")
	b.streamLog(3, syscall.SIGINT)
	w.wantNumbers("streamed", b.readNumbers("streamed"), numberRange(1, 3))
}

var bucketIncrementalJob = bookmarkedRunArgs("--incremental", "--sql", "FROM input", "--output-format", "json", "-o", "s3://lake/appended/", "in")

// bucketPartitionJob writes a number to a partition of its own.
func bucketPartitionJob(n int, ifExists string) []string {
	query := fmt.Sprintf("SELECT %d AS n, n AS k", n)
	return []string{"run", "--keep", "0", "--sql", query, "--output-format", "json", "--partition-by", "k", ifExists, "-o", "s3://lake/partitioned/"}
}

// fixtureBucket adds to a memoryS3 the requests that write small objects.
type fixtureBucket struct {
	*memoryS3
	env *testEnv
	// If fatalSuffix is not empty, a write of a key with that suffix calls the function that killer provides.
	fatalSuffix string
	killer      chan func()
}

func (w *testEnv) serveFixtureBucket() *fixtureBucket {
	b := &fixtureBucket{memoryS3: w.serveS3(), env: w, killer: make(chan func(), 1)}
	server := httptest.NewServer(b)
	w.Cleanup(server.Close)
	w.extraEnv = append(w.extraEnv, "AWS_ENDPOINT_URL="+server.URL)
	return b
}

// runUntilWritten runs a job, and kills it when it has written an object whose key has the given suffix.
func (b *fixtureBucket) runUntilWritten(suffix string, args []string) {
	b.lock.Lock()
	b.fatalSuffix = suffix
	b.lock.Unlock()
	b.env.runUntilServerKills(b.killer, args...)
}

// streamLog runs a stream until it has copied the numbers up to last.
func (b *fixtureBucket) streamLog(last int, stop syscall.Signal) {
	b.env.Helper()
	job := b.env.writeTempJobFile("{source: {files: [%s]}, follow: {}, stages: [{sql: FROM input}], "+
		"sink: {format: json, files: {folder: 's3://lake/streamed', every: 1s}}}", b.env.path("log.csv"))
	b.env.runUntilCaughtUp(func() bool { return slices.Contains(b.readNumbers("streamed"), last) }, stop, bookmarkedRunArgs(job)...)
}

func (b *fixtureBucket) copyObjects() map[string][]byte {
	b.lock.Lock()
	defer b.lock.Unlock()
	objects := map[string][]byte{}
	for key, content := range b.objects {
		objects[key] = []byte(content)
	}
	return objects
}

// readNumbers returns the numbers in the part files of a folder.
func (b *fixtureBucket) readNumbers(folder string) []int {
	objects := b.copyObjects()
	maps.DeleteFunc(objects, func(key string, _ []byte) bool { return !must.Get(path.Match(folder+"/part-*", key)) })
	return parseNumberColumn(string(slices.Concat(slices.Collect(maps.Values(objects))...)))
}

func (b *fixtureBucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		b.memoryS3.ServeHTTP(w, r)
		return
	}
	body, err := readS3Body(r)
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}

	b.lock.Lock()
	defer b.lock.Unlock()
	b.keys = nil
	key := strings.TrimPrefix(r.URL.Path, "/lake/")
	_, exists := b.objects[key]
	source := must.Get(url.PathUnescape(r.Header.Get("X-Amz-Copy-Source")))
	switch {
	case r.Method == http.MethodDelete:
		delete(b.objects, key)
		w.WriteHeader(http.StatusNoContent)
	case r.URL.Query().Has("delete"):
		var request struct {
			Keys []string `xml:"Object>Key"`
		}
		must.Do(xml.Unmarshal(body, &request))
		for _, key := range request.Keys {
			delete(b.objects, key)
		}
		fmt.Fprint(w, "<DeleteResult></DeleteResult>")
	case r.Method != http.MethodPut:
		w.WriteHeader(http.StatusNotImplemented)
	case exists && r.Header.Get("If-None-Match") == "*":
		w.WriteHeader(http.StatusPreconditionFailed)
	case source != "":
		content, found := b.objects[strings.TrimPrefix(strings.TrimPrefix(source, "/"), "lake/")]
		if !found {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		b.objects[key] = content
		fmt.Fprintf(w, `<CopyObjectResult><ETag>"%d"</ETag></CopyObjectResult>`, len(content))
	default:
		b.objects[key] = string(body)
		if b.fatalSuffix != "" && strings.HasSuffix(key, b.fatalSuffix) {
			b.fatalSuffix = ""
			(<-b.killer)()
		}
	}
}

// readS3Body reads a request's body, which may consist of signed chunks.
func readS3Body(r *http.Request) (body []byte, _ error) {
	if !strings.HasPrefix(r.Header.Get("X-Amz-Content-Sha256"), "STREAMING-") {
		return io.ReadAll(r.Body)
	}
	for chunks := bufio.NewReader(r.Body); ; {
		var size int
		var signature string
		if _, err := fmt.Fscanf(chunks, "%x;%s\n", &size, &signature); err != nil || size == 0 {
			return body, err
		}
		chunk := make([]byte, size+len("\r\n"))
		if _, err := io.ReadFull(chunks, chunk); err != nil {
			return nil, err
		}
		body = append(body, chunk[:size]...)
	}
}
