package page

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"html/template"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// maxBytes is the size above which a page is drawn again with shorter texts. Each row in a job's table of items
// raises this limit by itemBytes.
const maxBytes, itemBytes = 195_000, 400

var (
	//go:embed assets/*.html
	sources embed.FS
	//go:embed assets/page.css
	style string
	//go:embed assets/page.js
	script string
)

// templates holds several variants of the templates, which clip texts to shorter and shorter lengths. See the type
// room.
var templates = []func() *template.Template{room(100).templates(), room(40).templates(), room(10).templates()}

// Policy returns the Content-Security-Policy that allows the pages' own style and script.
func Policy() string {
	return savedPolicy() + "; script-src " + hash(script) + "; connect-src 'self'; form-action 'self'; frame-ancestors 'none'"
}

var savedPolicy = sync.OnceValue(func() string {
	return "default-src 'none'; base-uri 'none'; img-src data:; style-src " + hash(style)
})

func hash(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

// Render returns a whole page. It needs no other file.
func Render(f Frame, v View) ([]byte, error) {
	d := document{Frame: f, View: v}
	d.Name, d.Title = v.names()
	job, _ := v.(Job)
	limit := maxBytes + itemBytes*len(job.Detail.GetItems().GetRows())
	var b bytes.Buffer
	for _, parsed := range templates {
		b.Reset()
		if err := parsed().ExecuteTemplate(&b, d.Name, d); err != nil {
			return nil, err
		}
		if b.Len() <= limit {
			break
		}
	}
	return b.Bytes(), nil
}

// templates returns a function that parses the templates when it is first called. The function strips line breaks
// and indentation from them.
func (r room) templates() func() *template.Template {
	return sync.OnceValue(func() *template.Template {
		t := template.New("").Funcs(r.functions())
		files, _ := sources.ReadDir("assets") // embedded files are always readable
		for _, file := range files {
			text, _ := sources.ReadFile("assets/" + file.Name())
			template.Must(t.Parse(strings.NewReplacer("\n", "", "\t", "").Replace(string(text))))
		}
		return t
	})
}

func (r room) functions() template.FuncMap {
	return template.FuncMap{
		"style":       func() template.CSS { return template.CSS(style) },
		"script":      func() template.JS { return template.JS(script) },
		"savedPolicy": savedPolicy,

		"clip": r.clip, "tail": r.tail, "number": number, "count": count, "duration": duration, "size": view.Size,
		"capital": capital, "stateName": stateName, "word": jobspec.ShortName, "labels": view.Labels, "place": view.RecordPlace,
		"fields": strings.Fields, "segment": url.PathEscape,

		"title": title, "state": view.JobState, "percent": percent, "sentence": sentence, "pace": pace, "figures": figures,
		"ended": api.Ended, "failureHint": failureHint, "warnings": warnings, "clusterSentence": clusterSentence,
		"eventTime": eventTime, "badRecords": badRecords, "items": itemsOf, "failures": failures, "reason": view.WithoutCommand,
		"failureClass": failureClass, "className": className, "orders": ordersFor,

		"strip": r.strip, "timeline": timelineOf, "plan": r.plan, "slots": slotsOf,
		"jobCharts": jobCharts, "slotChart": slotChart, "workerChart": workerChart,
		"listings": r.listings, "jobFile": jobFile, "table": r.table, "output": r.output, "examples": examples,
	}
}

// document is the data of a template.
type document struct {
	Frame
	View        View
	Name, Title string
}

// JobLink returns the address of a job's view.
func (d document) JobLink(id string) string { return d.Root + "jobs/" + url.PathEscape(id) }

// orders describes an operator's buttons for a worker.
type orders struct {
	Path   string // the relative address of the worker's view
	Toggle string // cordon or uncordon
}

// ordersFor returns the buttons for a worker, or nil if it takes no orders. The prefix leads from the current view to
// the workers' views.
func ordersFor(prefix string, w *pb.Worker) *orders {
	o := &orders{Path: "./" + prefix + url.PathEscape(w.GetName()), Toggle: "cordon"}
	switch w.GetState() {
	case pb.WorkerState_WORKER_STATE_DRAINING, pb.WorkerState_WORKER_STATE_UNATTACHED, pb.WorkerState_WORKER_STATE_DEAD:
		return nil
	case pb.WorkerState_WORKER_STATE_CORDONED:
		o.Toggle = "uncordon"
	}
	return o
}

// Ago formats a time relative to the coordinator's clock.
func (d document) Ago(t *timestamppb.Timestamp) string {
	if t == nil || d.Saved || d.Overview.GetNow() == nil {
		return d.Date(t)
	}
	return roughly(d.Overview.GetNow().GetSeconds()-t.GetSeconds()) + " ago"
}

// Date formats a time in the reader's zone.
func (d document) Date(t *timestamppb.Timestamp) string { return date(t, cmp.Or(d.Zone, time.UTC)) }

// eventTime formats a time from a stream's data. Times without a zone arrive as UTC, and must not be shifted.
func eventTime(t *timestamppb.Timestamp) string { return date(t, time.UTC) }

func date(t *timestamppb.Timestamp, zone *time.Location) string {
	if t == nil {
		return unknown
	}
	return t.AsTime().In(zone).Format("2 Jan 2006, 15:04:05")
}

// Link returns the relative URL of the same list, with the given state and first row.
func (f Filter) Link(state string, skip int) string {
	query := url.Values{}
	if f.Search != "" {
		query.Set("q", f.Search)
	}
	if state != "" {
		query.Set("state", state)
	}
	if skip > 0 {
		query.Set("skip", strconv.Itoa(skip))
	}
	return "?" + query.Encode()
}

// pager has the links to the neighbouring pages of a list.
type pager struct {
	First, Last, All int
	Previous, Next   string
}

// Pager returns the pager of the view's list.
func (d document) Pager() pager {
	const workersPerPage = 100 // see pb.WorkerList
	switch v := d.View.(type) {
	case Home:
		return v.Filter.pager(len(v.Ended.GetJobs()), Rows, int(v.Ended.GetMatching()))
	case Cluster:
		return v.Filter.pager(len(v.Workers.GetWorkers()), workersPerPage, int(v.Workers.GetMatching()))
	case BadRecords:
		return v.Filter.pager(len(v.Jobs), BadJobs, v.Matching)
	}
	return pager{}
}

func (f Filter) pager(shown, perPage, all int) pager {
	p := pager{First: f.Skip + 1, Last: f.Skip + shown, All: all}
	if f.Skip > 0 {
		p.Previous = f.Link(f.State, min(f.Skip, all)-perPage)
	}
	if p.Last < all {
		p.Next = f.Link(f.State, p.Last)
	}
	return p
}

// failureHint returns the advice of a failure.
func failureHint(f *pb.Failure) string {
	return strings.Join(note.Texts(note.Select(f.GetNotes(), note.Hint)), "; ")
}

// failureClasses describes the classes whose names don't speak for themselves.
var failureClasses = map[pb.OutcomeClass]string{
	pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE:     "an error that a retry may fix",
	pb.OutcomeClass_OUTCOME_CLASS_FATAL:         "a permanent error",
	pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY: "out of memory",
	pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME:   "out of time",
	pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL: "killed by a signal",
	pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING: "missing or changed input",
	pb.OutcomeClass_OUTCOME_CLASS_EXPIRED:       "a lost worker",
	pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL:     "a full disk",
	pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE:    "no worker can run it",
	pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE:   "an unavailable file system, bucket, server or network link, or an error in DuckDB",
}

// failureClass describes the class of a job's failure, such as "bad data". It returns "" if the job has not failed.
func failureClass(job *pb.Job) string { return className(job.GetFailureClass()) }

func className(class pb.OutcomeClass) string {
	return cmp.Or(failureClasses[class], strings.ReplaceAll(jobspec.ShortName(class), "_", " "))
}

// warnings returns the notes that a job's page shows.
func warnings(job *pb.Job) []string {
	return note.Texts(note.Select(job.GetNotes(), note.Warning, note.Notice))
}
