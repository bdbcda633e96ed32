package web

import (
	"context"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
)

// SharedSite is the http.Handler for a team's read-only pages. Its viewers have no permissions in the cluster, so
// it shows them only the fields in allowedFields. It keeps nothing of its DataSource except the method inspect, and so
// can neither act nor read results, logs or bad records.
//
// The site works behind a proxy: it accepts any host name, and all its links are relative.
type SharedSite struct {
	viewLoader
	secret      string
	pageHandler http.Handler
}

// NewSharedSite returns a site that answers only requests whose path begins with the secret: see LoadSecret. The
// coordinator's errors go to the log, and never to a viewer.
func NewSharedSite(source DataSource, secret string, log *slog.Logger) *SharedSite {
	s := &SharedSite{secret: secret}
	s.cache = newInspectCache(withAllowedFieldsOnly(source.inspect, log))

	mux := http.NewServeMux()
	mux.Handle("GET /{$}", sharedViewHandler(s.homeView))
	mux.Handle("GET /cluster", sharedViewHandler(s.clusterView))
	mux.Handle("GET /workers/{name}", sharedViewHandler(s.workerView))
	mux.Handle("GET /jobs/{id}", sharedViewHandler(s.jobView))
	s.pageHandler = http.StripPrefix("/"+secret, mux)
	return s
}

// withAllowedFieldsOnly wraps inspect, so that its responses have only the allowed fields. It logs the first error of
// each outage. Calls must not overlap, which the inspectCache ensures.
func withAllowedFieldsOnly(inspect inspectFunc, log *slog.Logger) inspectFunc {
	failing := false
	return func(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
		got, err := inspect(ctx, request)
		if err != nil && !failing {
			log.Warn("the shared page gets no data from the coordinator", "error", err)
		}
		failing = err != nil
		if failing {
			return nil, err
		}

		allowed := &pb.InspectResponse{}
		copyAllowedFields(allowed.ProtoReflect(), got.ProtoReflect())
		return allowed, nil
	}
}

// RootPath returns the path of the home page, which contains the secret.
func (s *SharedSite) RootPath() string { return "/" + s.secret + "/" }

// ServeHTTP checks a request's secret, and answers it. It needn't check the host name or the origin: another site
// doesn't know the secret, and a browser sends no credentials on its own.
func (s *SharedSite) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w)
	// Other applications behind the same proxy have the same origin, and must not see the secret.
	w.Header().Set("Referrer-Policy", "no-referrer")

	first, _, hasSlash := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	if !constantTimeEqual(first, s.secret) {
		writePage(w, r, http.StatusUnauthorized, page.Frame{Shared: true}, page.Problem{
			Title: "This page needs its link", Text: "Ask the person who shares it for the current link.",
		})
		return
	}

	admitConnection(r)
	if !hasSlash {
		// http.Redirect would make the path absolute, and so drop a proxy's prefix.
		w.Header().Set("Location", s.secret+"/")
		w.WriteHeader(http.StatusSeeOther)
		return
	}
	s.pageHandler.ServeHTTP(w, r)
}

func (s *SharedSite) jobView(r *http.Request) (page.View, *pb.Overview, error) {
	detail, overview, err := fetchJobDetail(r.Context(), s.cache.fetch, r.PathValue("id"))
	return page.Job{Detail: detail}, overview, err
}

// sharedViewHandler returns the handler of a view. It replaces errors with fixed texts, because an error can quote a
// job.
func sharedViewHandler(build loadViewFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, overview, err := build(r)
		depth := strings.Count(r.URL.EscapedPath(), "/") - 1
		frame := page.Frame{Root: "./" + strings.Repeat("../", depth), Shared: true, Overview: overview, Zone: time.Local}

		switch {
		case err == nil:
			writePage(w, r, http.StatusOK, frame, v)
		case api.CodeOf(err) == api.NotFound:
			writePage(w, r, http.StatusNotFound, frame, page.Problem{
				Title: "There is no such job or worker",
				Text:  "A job may have expired, or belong to a user whose jobs this page can't read. A worker may have left.",
			})
		default:
			writePage(w, r, http.StatusBadGateway, frame, page.Problem{
				Title: "The coordinator doesn't answer", Text: "This page keeps trying. The log of millrace web has the reason.", Temporary: true,
			})
		}
	}
}
