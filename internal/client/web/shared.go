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
// it shows them only the fields in allowedFields. It keeps nothing of its Source except the call Inspect, and so
// can neither act nor read results, logs or bad records.
//
// The site works behind a proxy: it accepts any host name, and all its links are relative.
type SharedSite struct {
	views
	secret string
	pages  http.Handler
}

// NewShared returns a site that answers only requests whose path begins with the secret: see LoadSecret. The
// coordinator's errors go to the log, and never to a viewer.
func NewShared(source Source, secret string, log *slog.Logger) *SharedSite {
	s := &SharedSite{secret: secret}
	s.poller = newPoller(inspectAllowed(source.inspect, log))
	mux := http.NewServeMux()
	mux.Handle("GET /{$}", showShared(s.home))
	mux.Handle("GET /cluster", showShared(s.cluster))
	mux.Handle("GET /workers/{name}", showShared(s.worker))
	mux.Handle("GET /jobs/{id}", showShared(s.job))
	s.pages = http.StripPrefix("/"+secret, mux)
	return s
}

// inspectAllowed wraps inspect, so that its answers have only the allowed fields. It logs the first error of each
// outage. Calls must not overlap, which the poller ensures.
func inspectAllowed(inspect inspectFunc, log *slog.Logger) inspectFunc {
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
		copyAllowed(allowed.ProtoReflect(), got.ProtoReflect())
		return allowed, nil
	}
}

// Root returns the path of the home page, which contains the secret.
func (s *SharedSite) Root() string { return "/" + s.secret + "/" }

// ServeHTTP checks a request's secret, and answers it. It needn't check the host name or the origin: another site
// doesn't know the secret, and a browser sends no credentials on its own.
func (s *SharedSite) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w)
	// Other applications behind the same proxy have the same origin, and must not see the secret.
	w.Header().Set("Referrer-Policy", "no-referrer")
	first, _, hasSlash := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	if !sameKey(first, s.secret) {
		send(w, r, http.StatusUnauthorized, page.Frame{Shared: true}, page.Problem{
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
	s.pages.ServeHTTP(w, r)
}

func (s *SharedSite) job(r *http.Request) (page.View, *pb.Overview, error) {
	detail, overview, err := s.detail(r.Context(), r.PathValue("id"))
	return page.Job{Detail: detail}, overview, err
}

// showShared returns the handler of a view. It replaces errors with fixed texts, because an error can quote a job.
func showShared(build viewFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, overview, err := build(r)
		depth := strings.Count(r.URL.EscapedPath(), "/") - 1
		frame := page.Frame{Root: "./" + strings.Repeat("../", depth), Shared: true, Overview: overview, Zone: time.Local}
		switch {
		case err == nil:
			send(w, r, http.StatusOK, frame, v)
		case api.CodeOf(err) == api.NotFound:
			send(w, r, http.StatusNotFound, frame, page.Problem{
				Title: "There is no such job or worker",
				Text:  "A job may have expired, or belong to a user whose jobs this page can't read. A worker may have left.",
			})
		default:
			send(w, r, http.StatusBadGateway, frame, page.Problem{
				Title: "The coordinator doesn't answer", Text: "This page keeps trying. The log of millrace web has the reason.", Temporary: true,
			})
		}
	}
}
