// Package web serves the pages about jobs and workers. It decides who may view them and who may perform actions,
// and when the coordinator is queried. Package page draws the pages, and the caller chooses the address and the
// credentials.
package web

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// DataSource provides a site's data: a ClusterSource or a RunSource.
type DataSource interface {
	inspect(context.Context, *pb.InspectRequest) (*pb.InspectResponse, error)
	// loadJobPage adds the result, the program output and the bad records to a job's detail. If reading them takes
	// longer than patience, it adds those of the previous read.
	loadJobPage(ctx context.Context, detail *pb.JobDetail, patience time.Duration) page.Job
	writeLogs(ctx context.Context, to io.Writer, id string) error
	// performAction applies an action to the job or worker with this name.
	performAction(ctx context.Context, a buttonAction, name string) error
}

// Site is the http.Handler for the pages of one DataSource.
type Site struct {
	viewLoader
	source DataSource
	// viewKey permits viewing, and is part of each page's URL. actionKey permits actions, and never appears in a
	// page or in a page's URL.
	viewKey, actionKey string
	pageHandler        http.Handler
	crossOriginGuard   http.CrossOriginProtection
}

// New returns a site with new random access keys.
func New(source DataSource) *Site {
	s := &Site{source: source, viewKey: rand.Text(), actionKey: rand.Text()}
	s.viewLoader = viewLoader{cache: newInspectCache(source.inspect), allowsSearch: true}

	mux := http.NewServeMux()
	mux.Handle("GET /{$}", s.viewHandler(s.homeView))
	mux.Handle("GET /cluster", s.viewHandler(s.clusterView))
	mux.Handle("GET /workers/{name}", s.viewHandler(s.workerView))
	mux.Handle("GET /bad", s.viewHandler(s.badRecordsView))
	mux.Handle("GET /jobs/{id}", s.viewHandler(s.jobView))
	mux.HandleFunc("GET /jobs/{id}/report", s.serveReport)
	mux.HandleFunc("GET /jobs/{id}/logs", s.serveLogs)
	for _, a := range buttonActions {
		mux.Handle("POST /"+a.targetKind+"/{name}/"+a.verb, s.actionHandler(a))
	}
	s.pageHandler = http.StripPrefix("/"+s.viewKey, mux)
	return s
}

// RootPath returns the path of the home page. This path permits viewing, but no actions.
func (s *Site) RootPath() string { return "/" + s.viewKey + "/" }

// maxFormBytes limits a request's body, which holds only a key.
const maxFormBytes = 4 << 10

// ServeHTTP checks a request's host, origin and key, and answers it.
func (s *Site) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w)
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)

	host := (&url.URL{Host: r.Host}).Hostname()
	first, _, hasSlash := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	switch {
	// Refuse other host names. This prevents DNS rebinding, in which an attacker's name resolves to this machine.
	case !identity.IsLoopbackAddress(net.JoinHostPort(host, "")):
		http.Error(w, "use the address that millrace printed", http.StatusMisdirectedRequest)
	case s.crossOriginGuard.Check(r) != nil:
		http.Error(w, "the request comes from another site", http.StatusForbidden)
	case constantTimeEqual(first, s.viewKey) && hasSlash:
		s.pageHandler.ServeHTTP(w, r)
	case constantTimeEqual(first, s.viewKey):
		http.Redirect(w, r, s.RootPath(), http.StatusSeeOther)
	case constantTimeEqual(first, s.actionKey) || s.hasActionKey(r):
		s.serveLoginPage(w, s.firstPagePath())
	default:
		writePage(w, r, http.StatusUnauthorized, page.Frame{Root: "/"}, page.Problem{
			Title: "This page needs its link", Text: "Millrace prints a new link each time that it starts.", AskForKey: true,
		})
	}
}

var securityHeaders = map[string]string{
	"Cache-Control": "no-store", "Referrer-Policy": "same-origin", "X-Content-Type-Options": "nosniff", "X-Frame-Options": "DENY",
	"Cross-Origin-Resource-Policy": "same-origin", "Cross-Origin-Opener-Policy": "same-origin",
}

func setSecurityHeaders(w http.ResponseWriter) {
	for name, value := range securityHeaders {
		w.Header().Set(name, value)
	}
	w.Header().Set("Content-Security-Policy", page.ContentSecurityPolicy())
}

func (s *Site) pageFrame(overview *pb.Overview) page.Frame {
	_, local := s.source.(*RunSource)
	if cluster, ok := s.source.(*ClusterSource); ok {
		local = cluster.IsLocalRun
	}
	return page.Frame{Root: s.RootPath(), IsLocalRun: local, Overview: overview, Zone: time.Local}
}

// writeErrorPage answers with a page about an error.
func (s *Site) writeErrorPage(w http.ResponseWriter, r *http.Request, title string, err error) {
	status := http.StatusBadGateway
	switch api.CodeOf(err) {
	case api.NotFound:
		status = http.StatusNotFound
	case api.Invalid:
		status = http.StatusBadRequest
	case api.Conflict:
		status = http.StatusConflict
	case api.Forbidden:
		status = http.StatusForbidden
	}

	problem := page.Problem{Title: title, Text: err.Error()}
	if r.Method == http.MethodGet && status == http.StatusBadGateway {
		problem.Title = "The " + s.coordinatorName() + " doesn't answer"
		problem.Temporary = true
	}
	writePage(w, r, status, s.pageFrame(nil), problem)
}

// coordinatorName returns a text such as "coordinator at head1:7400".
func (s *Site) coordinatorName() string {
	if cluster, ok := s.source.(*ClusterSource); ok && cluster.Address != "" && !cluster.IsLocalRun {
		return "coordinator at " + cluster.Address
	}
	return "coordinator"
}

const htmlContentType = "text/html; charset=utf-8"

// writePage answers with a page, unless the browser has the same page already.
func writePage(w http.ResponseWriter, r *http.Request, status int, frame page.Frame, v page.View) {
	html, err := page.Render(frame, v)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}

	// The tag is weak, because a proxy that compresses the page would otherwise change it.
	tag := fmt.Sprintf(`W/"%.16x"`, sha256.Sum256(html))
	w.Header().Set("ETag", tag)
	if status == http.StatusOK && r.Header.Get("If-None-Match") == tag {
		w.WriteHeader(http.StatusNotModified)
		return
	}

	w.Header().Set("Content-Type", htmlContentType)
	w.WriteHeader(status)
	w.Write(html) //nolint:errcheck // the browser has disconnected
}
