package cli

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"log"
	"net"
	"net/http"
	"net/url"
	"path"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/view"
)

// defaultWeb is where the page is served unless --page says so.
const defaultWeb = "127.0.0.1:7480"

func (a *app) webCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "web", Short: "Show jobs and workers in a browser",
		Long: `Serve a read-only web page that shows jobs, their plans and the workers.

The page uses your permissions. It is reachable only from this machine, and only
with the key in the printed address.`,
		Example: "  millrace web\n  ssh -L 7480:127.0.0.1:7480 gateway millrace web   # for a browser elsewhere",
		Args:    cobra.NoArgs,
	}
	o := addClientFlags(cmd)
	listen := defaultWeb
	settings.Flags{FlagSet: cmd.Flags()}.Text(&listen, "page", "host:port", "", "the loopback address for the page; port 0 picks a free port")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if !identity.IsLocal(listen) {
			return usage("--page %s: use a loopback address such as %s; to reach it from another machine, use ssh -L", listen, defaultWeb)
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error { return a.web(cmd.Context(), conn, listen) })
	}
	return cmd
}

// web serves the page until ctx ends.
func (a *app) web(ctx context.Context, conn *connection, listen string) error {
	at, err := net.Listen("tcp", listen)
	if err != nil {
		return failed(fmt.Errorf("--page: %w", err))
	}
	key := rand.Text()
	home := "/" + key + "/"
	const requestWithin, answerWithin = 10 * time.Second, time.Minute
	server := &http.Server{
		Handler: &door{key, home, http.StripPrefix("/"+key, webPages(conn, home))}, ReadTimeout: requestWithin, WriteTimeout: answerWithin, MaxHeaderBytes: 16 << 10,
		ErrorLog: log.New(a.stderr, "millrace: web: ", 0),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	address := fmt.Sprintf("http://%s%s", at.Addr(), home)
	if a.json {
		err = a.printJSONLine(map[string]string{"address": address})
	} else {
		err = a.print("%s\n", address)
	}
	if err != nil {
		return err
	}
	if err := server.Serve(at); !errors.Is(err, http.ErrServerClosed) {
		return failed(err)
	}
	return nil
}

// door lets in who has the key: it stands at the start of every path. A cookie with it would go
// to other programs of the machine, too, since those are the same to browsers for all ports.
type door struct {
	key, home string
	to        http.Handler
}

func (d *door) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	header := w.Header()
	for name, value := range map[string]string{
		"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff",
		"Content-Security-Policy": "default-src 'none'; style-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
	} {
		header.Set(name, value)
	}
	if host := (&url.URL{Host: r.Host}).Hostname(); !identity.IsLocal(net.JoinHostPort(host, "")) { // a name of somebody else's that leads here
		http.Error(w, "this page is at "+defaultWeb+", or at the address that millrace web printed", http.StatusMisdirectedRequest)
		return
	}
	first, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	switch {
	case d.fits(first):
		d.to.ServeHTTP(w, r)
	case d.fits(r.URL.Query().Get("key")):
		http.Redirect(w, r, d.home, http.StatusSeeOther)
	case r.URL.Path == "/web.css":
		http.FileServerFS(webFiles).ServeHTTP(w, r)
	default:
		show(w, http.StatusUnauthorized, &webPage{Title: "Millrace", Home: "/", Ask: true})
	}
}

func (d *door) fits(key string) bool {
	return subtle.ConstantTimeCompare([]byte(key), []byte(d.key)) == 1
}

//go:embed web.html web.css
var webFiles embed.FS

var webTemplate = template.Must(template.ParseFS(webFiles, "web.html"))

// webPage is what the browser shows.
type webPage struct {
	Title string
	Home  string // the path of the first page
	Ask   bool   // for the key
	Live  bool   // it is made anew every other second
	Fault string
	Line  string
	Of    *pb.JobStats // how far a job is
	Logs  string       // where its programs' words are
	Parts []section
}

// section is a part of a page: a table, or a text as the commands print it.
type section struct {
	Title, Text string
	Table       *webTable
}

// webTable is a table of which all columns are shown that say anything.
type webTable struct {
	Columns []webColumn
	Rows    [][]webCell
}

type webColumn struct {
	Title string
	Right bool
}

type webCell struct {
	Text, Link string
	Right      bool
}

// webTableOf shows a table; its first column leads to what link makes of it, unless that is nil.
func webTableOf(t *view.Table, link func(string) string) *webTable {
	shown := t.Shown()
	v := &webTable{}
	for _, i := range shown {
		v.Columns = append(v.Columns, webColumn{strings.ToLower(t.Columns[i].Title), t.Columns[i].Right})
	}
	for _, cells := range t.Rows {
		row := make([]webCell, len(shown))
		for place, i := range shown {
			row[place] = webCell{Text: view.Plain(cells[i]), Right: t.Columns[i].Right}
		}
		if link != nil {
			row[0].Link = link(cells[shown[0]])
		}
		v.Rows = append(v.Rows, row)
	}
	return v
}

func show(w http.ResponseWriter, status int, p *webPage) {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	webTemplate.Execute(w, p) //nolint:errcheck // the browser has gone
}

// webPages are all pages there are of what a link leads to, below a path.
func webPages(conn *connection, home string) http.Handler {
	mux := http.NewServeMux()
	pages := func(pattern string, make func(*http.Request) (*webPage, error)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			p, err := make(r)
			status := http.StatusOK
			if err != nil {
				status = http.StatusBadGateway
				if api.CodeOf(err) == api.NotFound {
					status = http.StatusNotFound
				}
				p = &webPage{Title: "Millrace", Live: status == http.StatusBadGateway, Fault: conn.callError(r.Context(), err).Error()}
			}
			p.Home = home
			show(w, status, p)
		})
	}
	pages("GET /{$}", func(r *http.Request) (*webPage, error) { return conn.fleetPage(r, home) })
	pages("GET /jobs/{id}", conn.jobPage)
	mux.HandleFunc("GET /jobs/{id}/logs", conn.logsPage)
	return mux
}

// fleetPage shows the last jobs, and the workers.
func (conn *connection) fleetPage(r *http.Request, home string) (*webPage, error) {
	jobs, err := conn.List(r.Context(), 100)
	if err != nil {
		return nil, err
	}
	live, fleet, err := conn.lookAround(r.Context())
	if err != nil {
		return nil, err
	}
	return &webPage{Title: "Millrace", Live: true, Line: fleetLine(live, fleet), Parts: []section{
		{Title: "Jobs", Table: webTableOf(jobTable(jobs, time.Now()), func(id string) string { return home + "jobs/" + url.PathEscape(id) })},
		{Title: "Workers", Table: webTableOf(workerTable(fleet.GetWorkers()), nil)},
	}}, nil
}

// jobPage shows a job, what runs of it, and its plan.
func (conn *connection) jobPage(r *http.Request) (*webPage, error) {
	ctx, id := r.Context(), r.PathValue("id")
	job, err := conn.Get(ctx, id)
	if err != nil {
		return nil, err
	}
	told, err := conn.Explain(ctx, id)
	if err != nil {
		return nil, err
	}
	p := &webPage{Title: job.GetId() + " " + view.JobState(job), Live: !api.Ended(job.GetState()), Of: job.GetStats(), Logs: path.Base(r.URL.Path) + "/logs", Parts: []section{{Text: jobReport(job, told.GetWaiting())}}}
	if p.Live {
		running, err := conn.Running(ctx, id)
		if err != nil {
			return nil, err
		}
		p.Parts = append(p.Parts, section{Title: "Running batches", Table: webTableOf(runningTable(running), nil)})
	}
	p.Parts = append(p.Parts, section{Title: "Plan", Text: planText(told, job)})
	return p, nil
}

// logsPage shows what the programs of a job have written to standard error.
func (conn *connection) logsPage(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	for entries, err := range conn.Logs(r.Context(), r.PathValue("id"), false) {
		if err != nil {
			fmt.Fprintln(w, conn.callError(r.Context(), err))
			return
		}
		for _, e := range entries.GetEntries() {
			if writeSaid(w, e) != nil {
				return
			}
		}
	}
}
