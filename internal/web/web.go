// Package web serves read-only pages about a cluster's jobs and workers. It decides the pages'
// layout and checks the secret key in each request. The texts come from package view, and the
// caller chooses the address and the credentials.
package web

import (
	"context"
	"crypto/subtle"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"path"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/view"
)

// Site serves the web pages of one cluster.
type Site struct {
	// Key is the secret that every request must include in its URL.
	Key    string
	Client *api.Client
	// State returns the cluster's workers and its unfinished jobs.
	State func(context.Context) (view.Cluster, error)
	// JobReport returns the text that `millrace get` prints for a job. Its second argument lists the
	// reasons why the job is waiting.
	JobReport func(job *pb.Job, waiting []string) string
	// CallError takes the error of a failed call to the coordinator, and adds advice for the user.
	CallError func(context.Context, error) error
}

// Home returns the URL path of the home page, which includes the secret key.
func (s *Site) Home() string { return "/" + s.Key + "/" }

// Handler serves the site's pages. The URL path of each page must start with the secret key. A cookie
// would leak the key, because browsers send a cookie to every port of a host.
func (s *Site) Handler() http.Handler {
	pages := http.StripPrefix("/"+s.Key, s.pages())
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name, value := range securityHeaders {
			w.Header().Set(name, value)
		}
		host := (&url.URL{Host: r.Host}).Hostname()
		first, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
		switch {
		// Reject host names that are not local. This stops DNS rebinding, where an attacker's name resolves to
		// this machine.
		case !identity.IsLocal(net.JoinHostPort(host, "")):
			http.Error(w, "use the address that millrace web printed", http.StatusMisdirectedRequest)
		case s.isKey(first):
			pages.ServeHTTP(w, r)
		case s.isKey(r.URL.Query().Get("key")):
			http.Redirect(w, r, s.Home(), http.StatusSeeOther)
		case r.URL.Path == "/web.css":
			http.FileServerFS(files).ServeHTTP(w, r)
		default:
			render(w, http.StatusUnauthorized, &page{Title: "Millrace", Home: "/", AskForKey: true})
		}
	})
}

var securityHeaders = map[string]string{
	"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff",
	"Content-Security-Policy": "default-src 'none'; style-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
}

func (s *Site) isKey(key string) bool {
	return subtle.ConstantTimeCompare([]byte(key), []byte(s.Key)) == 1
}

// pages returns the router for the site's pages. The caller must first check the secret key and remove
// it from the request's path.
func (s *Site) pages() http.Handler {
	mux := http.NewServeMux()
	handle := func(pattern string, build func(*http.Request) (*page, error)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			p, err := build(r)
			status := http.StatusOK
			if err != nil {
				status = http.StatusBadGateway
				if api.CodeOf(err) == api.NotFound {
					status = http.StatusNotFound
				}
				p = &page{Title: "Millrace", Live: status == http.StatusBadGateway, Fault: s.CallError(r.Context(), err).Error()}
			}
			p.Home = s.Home()
			render(w, status, p)
		})
	}
	handle("GET /{$}", s.clusterPage)
	handle("GET /jobs/{id}", s.jobPage)
	mux.HandleFunc("GET /jobs/{id}/logs", s.logsPage)
	return mux
}

// clusterPage shows the newest jobs, and the workers.
func (s *Site) clusterPage(r *http.Request) (*page, error) {
	jobs, err := s.Client.List(r.Context(), 100)
	if err != nil {
		return nil, err
	}
	cluster, err := s.State(r.Context())
	if err != nil {
		return nil, err
	}
	return &page{Title: "Millrace", Live: true, Load: cluster.LoadLine(), Parts: []section{
		{Title: "Jobs", Table: htmlTableOf(view.JobTable(jobs, time.Now()), func(id string) string { return s.Home() + "jobs/" + url.PathEscape(id) })},
		{Title: "Workers", Table: htmlTableOf(view.WorkerTable(cluster.Workers.GetWorkers()), nil)},
	}}, nil
}

// jobPage shows a job, its running batches, and its plan.
func (s *Site) jobPage(r *http.Request) (*page, error) {
	ctx, id := r.Context(), r.PathValue("id")
	job, err := s.Client.Get(ctx, id)
	if err != nil {
		return nil, err
	}
	explained, err := s.Client.Explain(ctx, id)
	if err != nil {
		return nil, err
	}
	p := &page{
		Title: job.GetId() + " " + view.JobState(job), Live: !api.Ended(job.GetState()),
		Stats: job.GetStats(), Logs: path.Base(r.URL.Path) + "/logs",
		Parts: []section{{Text: s.JobReport(job, explained.GetWaiting())}},
	}
	if p.Live {
		running, err := s.Client.Running(ctx, id)
		if err != nil {
			return nil, err
		}
		p.Parts = append(p.Parts, section{Title: "Running batches", Table: htmlTableOf(view.RunningTable(running), nil)})
	}
	p.Parts = append(p.Parts, section{Title: "Plan", Text: view.Plan(explained, job)})
	return p, nil
}

// logsPage shows the standard error of a job's programs.
func (s *Site) logsPage(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	for entries, err := range s.Client.Logs(r.Context(), r.PathValue("id"), false) {
		if err != nil {
			fmt.Fprintln(w, s.CallError(r.Context(), err))
			return
		}
		for _, e := range entries.GetEntries() {
			if view.WriteLogEntry(w, e) != nil {
				return
			}
		}
	}
}
