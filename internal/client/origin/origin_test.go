package origin

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// testContent is large enough to need several chunks.
var testContent = strings.Repeat("0123456789", chunkBytes/4)

// startTestOrigin starts an origin whose job reads *.txt in a new folder, and returns a host's client for it.
func startTestOrigin(t *testing.T) (c *Client, conn *grpc.ClientConn, dir string) {
	dir = t.TempDir()
	for _, name := range []string{"a.txt", ".hidden.txt", "secret"} {
		must.OK(t, os.WriteFile(filepath.Join(dir, name), []byte(testContent), 0o600))
	}
	scope, err := source.NewPathScope(&pb.Source{Folder: dir, Files: []string{"*.txt"}})
	must.OK(t, err)
	coord, err := coordinator.New(coordinator.Config{})
	must.OK(t, err)
	go coord.Run(t.Context()) //nolint:errcheck // it ends with the test
	s := newServer(Config{
		Hosts: []ssh.Host{{Name: "bufconn"}}, Setup: &originpb.GetSetupResponse{WorkDir: dir}, InputScopes: func() []*source.PathScope { return []*source.PathScope{scope} },
	}, coord, store.NewMemory())
	listener := bufconn.Listen(1 << 20)
	go s.grpcServer.Serve(listener) //nolint:errcheck // it ends with the test
	conn, err = grpc.NewClient("passthrough:///origin", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	must.OK(t, err)
	t.Cleanup(func() { conn.Close(); s.grpcServer.Stop() })
	c, err = Connect(t.Context(), conn, t.TempDir())
	must.OK(t, err)
	return c, conn, dir
}

func TestHostAccess_ReadsOnlyJobFiles(t *testing.T) {
	c, _, dir := startTestOrigin(t)
	read := func(file bucket.Object) ([]byte, error) {
		from, err := c.Read(t.Context(), file, 3, file.Size)
		must.OK(t, err)
		defer from.Close()
		return io.ReadAll(from)
	}
	file, err := c.Stat(t.Context(), dir+"/a.txt")
	must.OK(t, err)
	if got, err := read(file); err != nil || string(got) != testContent[3:] {
		t.Errorf("read %d bytes: %v", len(got), err)
	}
	must.OK(t, os.Truncate(file.Key, 5))
	if _, err := read(file); !errors.Is(err, bucket.ErrChanged) {
		t.Errorf("a changed file: %v", err)
	}
	for _, name := range []string{"secret", ".hidden.txt", "a.txt/../secret", "missing"} {
		_, unseen := c.Stat(t.Context(), dir+"/"+name)
		if _, err := read(bucket.Object{Key: dir + "/" + name}); !errors.Is(err, bucket.ErrRefused) || !errors.Is(unseen, bucket.ErrRefused) {
			t.Errorf("%s: %v, %v", name, err, unseen)
		}
	}
}

func TestHostAccess_WritesOnlyToStaging(t *testing.T) {
	c, _, dir := startTestOrigin(t)
	job := &workpb.JobContext{JobId: "j-1", Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: dir}}}}
	marker, err := sink.NewOutputFolder(nil, job).CreateStaging(t.Context())
	must.OK(t, err)
	stage := func(job, marker, name string) error {
		to, err := c.CreateStagedFile(t.Context(), dataroots.StagedFile{OutputFolder: dir, JobRunID: job, StagingToken: marker, Name: name}, false)
		must.OK(t, err)
		_, err = io.WriteString(to, testContent)
		return errors.Join(err, to.Close())
	}
	must.OK(t, stage("j-1", marker, "ab-1-2"))
	if got, err := os.ReadFile(dir + "/_millrace-j-1/ab-1-2"); string(got) != testContent {
		t.Errorf("staged %d bytes: %v", len(got), err)
	}
	for _, bad := range [][3]string{{"j-1", "", "ab-1-2"}, {"j-1", marker, "../secret"}, {"j-1", marker, "undo"}, {"x/../_millrace-j-1", marker, "ab-1-2"}} {
		if err := stage(bad[0], bad[1], bad[2]); !errors.Is(err, bucket.ErrRefused) {
			t.Errorf("%q: %v", bad, err)
		}
	}
}

func TestHostAccess_CannotSubmitPlanOrImpersonate(t *testing.T) {
	_, conn, _ := startTestOrigin(t)
	if _, err := pb.NewJobServiceClient(conn).SubmitJob(t.Context(), &pb.SubmitJobRequest{}); status.Code(err) != codes.Unimplemented {
		t.Errorf("submit: %v", err)
	}
	for _, request := range []*workpb.SessionRequest{
		{Attach: &workpb.Attach{Worker: "embedded"}},
		{Attach: &workpb.Attach{Worker: "bufconn"}, Outcomes: []*workpb.Outcome{{Plan: &workpb.Plan{}}}},
	} {
		session, err := workpb.NewWorkerServiceClient(conn).Session(t.Context())
		must.OK(t, err)
		must.OK(t, session.Send(request))
		if _, err := session.Recv(); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%v: %v", request, err)
		}
	}
}

func TestHostAccess_StoreRequiresLease(t *testing.T) {
	_, conn, _ := startTestOrigin(t)
	_, err := workpb.NewStoreServiceClient(conn).DeleteObject(t.Context(), &workpb.DeleteObjectRequest{Name: "jobs/1/files/list"})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("delete the planner's list of files: %v", err)
	}
}

func TestMirror_KeepsCopyWhileUsedOrModified(t *testing.T) {
	c, _, dir := startTestOrigin(t)
	file, err := c.Stat(t.Context(), dir+"/a.txt")
	must.OK(t, err)
	borrow := func() func() {
		_, release, err := c.CopyToHost(t.Context(), file, "a.txt")
		must.OK(t, err)
		return release
	}
	first, second := borrow(), borrow()
	if first(); statVersion(c.HostPath(file.Key)) == nil || c.findWrittenFile() != "" {
		t.Error("a copy in use is gone, or counts as written")
	}
	if second(); statVersion(c.HostPath(file.Key)) != nil {
		t.Error("an unused copy stays")
	}
	release := borrow()
	must.OK(t, os.Truncate(c.HostPath(file.Key), 5))
	release()
	if must.OK(t, c.KeepWrittenFiles()); statVersion(filepath.Join(c.keptFolder, file.Key)).GetSizeBytes() != 5 {
		t.Error("a program's change is lost")
	}
}

func TestMirror_KeepsOnlyWrittenFilesUntilExpiry(t *testing.T) {
	c, _, dir := startTestOrigin(t)
	file, err := c.Stat(t.Context(), dir+"/a.txt")
	must.OK(t, err)
	must.OK(t, c.acquireCopy(t.Context(), objectToProto(file))) // keep a copy on the host, as for a file from --upload-file
	temp := filepath.Dir(c.keptFolder)
	for path, days := range map[string]int{
		c.HostPath(dir + "/out/written"): 0, c.HostPath(dir + "/__pycache__/a.pyc"): 0,
		temp + "/" + keptFolderPrefix + "old/file": keptFolderDays + 1, temp + "/" + keptFolderPrefix + "new/file": keptFolderDays - 1, temp + "/other/file": 99,
	} {
		must.OK(t, os.MkdirAll(filepath.Dir(path), 0o700))
		must.OK(t, os.WriteFile(path, nil, 0o600))
		must.OK(t, os.Chtimes(filepath.Dir(path), time.Time{}, time.Now().AddDate(0, 0, -days)))
	}
	must.OK(t, c.KeepWrittenFiles())
	for path, want := range map[string]bool{
		c.keptFolder + dir + "/out/written": true, c.keptFolder + dir + "/a.txt": false, c.keptFolder + dir + "/__pycache__": false,
		temp + "/" + keptFolderPrefix + "old": false, temp + "/" + keptFolderPrefix + "new/file": true, temp + "/other/file": true,
	} {
		if exists := statVersion(path) != nil; exists != want {
			t.Errorf("%s exists: %t, want %t", path, exists, want)
		}
	}
}

func TestFindRecord_FindsStartAndRejectsBadRequests(t *testing.T) {
	c, _, dir := startTestOrigin(t)
	const first = "1,\"a\n2,b\n\"\n"
	must.OK(t, os.WriteFile(dir+"/a.txt", []byte(first+"3,c\n"), 0o600))
	file, err := c.Stat(t.Context(), dir+"/a.txt")
	must.OK(t, err)
	csv := textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Quote: '"', MaxRecordBytes: 100}
	if start, err := c.FindRecordStart(t.Context(), file, &csv, 0, 2); start != int64(len(first)) || err != nil {
		t.Errorf("the second record starts at %d: %v", start, err)
	}
	secret, changed, endless := file, file, csv
	secret.Key, changed.Size, endless.MaxRecordBytes = dir+"/secret", 5, 1<<40
	for i, r := range []struct {
		file    bucket.Object
		dialect textreader.Dialect
	}{{secret, csv}, {changed, csv}, {file, endless}, {file, textreader.Dialect{}}} {
		if _, err := c.FindRecordStart(t.Context(), r.file, &r.dialect, 0, 2); err == nil {
			t.Errorf("request %d is answered", i)
		}
	}
}
