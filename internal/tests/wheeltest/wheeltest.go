// Package wheeltest serves a tiny Python package on loopback, so that tests can install it without a network.
package wheeltest

import (
	"archive/zip"
	"bytes"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// Server serves every version of the module tiny, whose attribute VERSION is that version.
type Server struct{ *httptest.Server }

// Start starts a server that ends with the test. It skips the test if uv is missing.
func Start(t testing.TB) Server {
	t.Helper()
	if _, err := exec.LookPath("uv"); err != nil {
		t.Skip("SKIPPED: uv is not installed")
	}
	s := Server{httptest.NewServer(http.HandlerFunc(serveWheel))}
	t.Cleanup(s.Close)
	return s
}

// Requirement returns the line of a requirements file that installs a version.
func (s Server) Requirement(version string) string {
	return "tiny @ " + s.URL + "/tiny-" + version + "-py3-none-any.whl\n"
}

func serveWheel(w http.ResponseWriter, r *http.Request) {
	rest, found := strings.CutPrefix(r.URL.Path, "/tiny-")
	if !found {
		http.NotFound(w, r)
		return
	}
	version, _, _ := strings.Cut(rest, "-")
	info := "tiny-" + version + ".dist-info/"

	var wheel bytes.Buffer
	archive := zip.NewWriter(&wheel)
	for _, file := range [][2]string{
		{"tiny.py", "VERSION = '" + version + "'\nasync def echo(x): return x\n"},
		{info + "METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: " + version + "\n"},
		{info + "WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"},
		{info + "RECORD", "tiny.py,,\n" + info + "METADATA,,\n" + info + "WHEEL,,\n" + info + "RECORD,,\n"},
	} {
		must.Get(must.Get(archive.Create(file[0])).Write([]byte(file[1])))
	}
	must.Do(archive.Close())
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(wheel.Bytes()))
}
