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
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// maxPageBytes is the size above which a page is drawn again with shorter texts. Each row in a job's table of items
// raises this limit by bytesPerItemRow.
const maxPageBytes, bytesPerItemRow = 195_000, 400

var (
	//go:embed assets/*.html
	templateFiles embed.FS
	//go:embed assets/page.css
	pageCSS string
	//go:embed assets/page.js
	pageScript string
)

// templateVariants holds several variants of the templates, which truncate texts to shorter and shorter lengths. See
// limitScale.
var templateVariants = []func() *template.Template{
	limitScale(100).lazyTemplates(), limitScale(40).lazyTemplates(), limitScale(10).lazyTemplates(),
}

// ContentSecurityPolicy returns the Content-Security-Policy that allows the pages' own style and script.
func ContentSecurityPolicy() string {
	return savedReportPolicy() + "; script-src " + cspHash(pageScript) + "; connect-src 'self'; form-action 'self'; frame-ancestors 'none'"
}

var savedReportPolicy = sync.OnceValue(func() string {
	return "default-src 'none'; base-uri 'none'; img-src data:; style-src " + cspHash(pageCSS)
})

func cspHash(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

// Render returns a whole page. It needs no other file. If the page is too large, Render draws it again with shorter
// texts.
func Render(f Frame, v View) ([]byte, error) {
	d := templateData{Frame: f, View: v}
	d.Name, d.Title = v.templateAndTitle()
	job, _ := v.(Job)
	limit := maxPageBytes + bytesPerItemRow*len(job.Detail.GetItems().GetRows())

	var b bytes.Buffer
	for _, parsed := range templateVariants {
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

// lazyTemplates returns a function that parses the templates when it is first called. The function strips line breaks
// and indentation from them.
func (ls limitScale) lazyTemplates() func() *template.Template {
	return sync.OnceValue(func() *template.Template {
		t := template.New("").Funcs(ls.templateFuncs())
		files, _ := templateFiles.ReadDir("assets") // embedded files are always readable
		for _, file := range files {
			text, _ := templateFiles.ReadFile("assets/" + file.Name())
			template.Must(t.Parse(strings.NewReplacer("\n", "", "\t", "").Replace(string(text))))
		}
		return t
	})
}

// templateFuncs returns the functions that the templates in assets/ call, by the names that they use there.
func (ls limitScale) templateFuncs() template.FuncMap {
	return template.FuncMap{
		"style":       func() template.CSS { return template.CSS(pageCSS) },
		"script":      func() template.JS { return template.JS(pageScript) },
		"savedPolicy": savedReportPolicy,

		// Formatting of single values.
		"clip": ls.truncate, "tail": ls.truncateStart, "number": formatInt, "count": formatCount,
		"duration": formatDuration, "size": view.FormatBytes, "capital": capitalize, "stateName": formatStateName,
		"word": jobspec.EnumShortName, "labels": view.FormatLabels, "functions": view.FormatFunctions, "place": view.FormatRecordLocation,
		"fields": strings.Fields, "segment": url.PathEscape,

		// The status of jobs and workers.
		"title": jobTitle, "state": view.JobStateName, "percent": progressBarValue, "sentence": jobStatusSentence,
		"percentText": view.FormatPercentDone, "isWaiting": view.IsWaiting,
		"pace": formatSpeedAndTimeLeft, "figures": headlineMetrics, "ended": api.Ended, "failureHint": failureHint,
		"warnings": warningTexts, "clusterSentence": clusterStatusSentence, "eventTime": formatEventTime,
		"badRecords": formatBadRecordCount, "items": buildItemTable, "failures": formatFailedItems,
		"reason": view.TrimCommandPrefix, "failureClass": formatJobFailureClass, "className": formatOutcomeClass,
		"orders": buildWorkerButtons, "advice": failedItemHints,
		"undatedOutput": formatUndatedOutput, "slotTime": view.FormatSlotTime,

		// Pictures, listings and tables.
		"strip": ls.buildProgressStrip, "timeline": buildTimeline, "plan": ls.buildPlanGraph, "slots": buildSlotGrid,
		"jobCharts": jobCharts, "slotChart": slotChart, "workerChart": workerChart,
		"listings": ls.buildSpecListings, "jobFile": formatJobYAML, "table": ls.buildResultTable,
		"output": ls.formatProgramOutput, "examples": exampleBadRecords,
	}
}

// templateData is the data of a template.
type templateData struct {
	Frame
	View        View
	Name, Title string
}

// JobLink returns the address of a job's view.
func (d templateData) JobLink(id string) string { return d.Root + "jobs/" + url.PathEscape(id) }

// jobLink is a job's title in a list.
type jobLink struct{ Path, Title string }

// LinkTo returns the link for a job in a list. If the job belongs to another user, the coordinator has omitted its title
// and statistics and would refuse its details, so the link has no path.
func (d templateData) LinkTo(job *pb.Job) jobLink {
	if job.GetTitle() == "" && job.GetStats() == nil {
		return jobLink{Title: jobTitle(job)}
	}
	return jobLink{Path: d.JobLink(job.GetId()), Title: jobTitle(job)}
}

// workerButtons describes an operator's buttons for a worker.
type workerButtons struct {
	Path         string // the relative address of the worker's view
	CordonAction string // cordon or uncordon
}

// buildWorkerButtons returns the buttons for a worker, or nil if its state allows no action. The prefix leads from the
// current view to the workers' views.
func buildWorkerButtons(prefix string, w *pb.Worker) *workerButtons {
	buttons := &workerButtons{Path: "./" + prefix + url.PathEscape(w.GetName()), CordonAction: "cordon"}
	switch w.GetState() {
	case pb.WorkerState_WORKER_STATE_DRAINING, pb.WorkerState_WORKER_STATE_UNATTACHED, pb.WorkerState_WORKER_STATE_DEAD:
		return nil
	case pb.WorkerState_WORKER_STATE_CORDONED:
		buttons.CordonAction = "uncordon"
	}
	return buttons
}

// Ago formats a time relative to the coordinator's clock.
func (d templateData) Ago(t *timestamppb.Timestamp) string {
	if t == nil || d.IsSavedReport || d.Overview.GetNow() == nil {
		return d.Date(t)
	}
	return formatRoundedSeconds(d.Overview.GetNow().GetSeconds()-t.GetSeconds()) + " ago"
}

// Date formats a time in the reader's zone.
func (d templateData) Date(t *timestamppb.Timestamp) string {
	return formatDate(t, cmp.Or(d.Zone, time.UTC))
}

// formatEventTime formats a time from a stream's data. Times without a zone arrive as UTC, and must not be shifted.
func formatEventTime(t *timestamppb.Timestamp) string { return formatDate(t, time.UTC) }

func formatDate(t *timestamppb.Timestamp, zone *time.Location) string {
	if t == nil {
		return missingValueText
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
	Previous, Next   string // these lead to the list itself, which may be far down the page
}

// Pager returns the pager of the view's list.
func (d templateData) Pager() pager {
	const workersPerPage = 100 // see pb.WorkerList
	switch v := d.View.(type) {
	case Home:
		return v.Filter.buildPager("#ended", len(v.Ended.GetJobs()), JobsPerPage, int(v.Ended.GetMatching()))
	case Cluster:
		return v.Filter.buildPager("#workers", len(v.Workers.GetWorkers()), workersPerPage, int(v.Workers.GetMatching()))
	case BadRecords:
		return v.Filter.buildPager("", len(v.Jobs), BadRecordJobsPerPage, v.Matching)
	}
	return pager{}
}

func (f Filter) buildPager(fragment string, shown, perPage, all int) pager {
	p := pager{First: f.Skip + 1, Last: f.Skip + shown, All: all}
	if f.Skip > 0 {
		p.Previous = f.Link(f.State, min(f.Skip, all)-perPage) + fragment
	}
	if p.Last < all {
		p.Next = f.Link(f.State, p.Last) + fragment
	}
	return p
}

// failureHint returns the advice of a failure.
func failureHint(f *pb.Failure) string {
	return strings.Join(note.Texts(note.FilterBySeverity(f.GetNotes(), note.Hint)), "; ")
}

// failedItemHints returns the advice that `millrace get` gives for a job that has finished with failed items.
func failedItemHints(d *pb.JobDetail) []string {
	job := d.GetJob()
	if job.GetState() != pb.JobState_JOB_STATE_PARTIAL || job.GetStats().GetCounters().GetRecordsSkipped() == 0 {
		return nil
	}

	hints := []string{view.DeadLettersHint(job)}
	if job.GetRetriable() && d.GetChangeable() {
		hints = append(hints, note.Texts(advice.ForRetry(job, d.GetSpec(), ""))...)
	}
	return hints
}

// outcomeDescriptions describes the classes whose names don't speak for themselves.
var outcomeDescriptions = map[pb.OutcomeClass]string{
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

// formatJobFailureClass describes the class of a job's failure, such as "bad data". It returns "" if the job has not
// failed.
func formatJobFailureClass(job *pb.Job) string { return formatOutcomeClass(job.GetFailureClass()) }

func formatOutcomeClass(class pb.OutcomeClass) string {
	return cmp.Or(outcomeDescriptions[class], strings.ReplaceAll(jobspec.EnumShortName(class), "_", " "))
}

// warningTexts returns the notes that a job's page shows.
func warningTexts(job *pb.Job) []string {
	return note.Texts(note.FilterBySeverity(job.GetNotes(), note.Warning, note.Notice))
}
