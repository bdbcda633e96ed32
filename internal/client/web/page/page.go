// Package page draws the web pages: data in, HTML out. It decides the layout, the wording and the
// pictures, and bounds the size of a page. Package web fetches the data and checks who may see it.
package page

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// JobsPerPage is the number of jobs in one page of a list.
const JobsPerPage = 50

// Frame is the data that all views share.
type Frame struct {
	// Root is the absolute or relative path of the home page, with a final slash. The other views are below it:
	// jobs/ID, cluster, workers/NAME and bad. Forms post to jobs/ID/ACTION and workers/NAME/ACTION.
	Root string
	// IsLocalRun means that the page belongs to `millrace run`. Other commands can't reach that page's job.
	IsLocalRun bool
	// IsSavedReport means that the page is a saved report, which has no links, forms or script.
	IsSavedReport bool
	// Shared means that the site has only the views Home, Job, Cluster and Worker, without actions, search or texts
	// of jobs. It only removes links and empty sections. The caller must leave out the data that viewers may not see.
	Shared   bool
	Overview *pb.Overview   // nil if the coordinator didn't answer
	Zone     *time.Location // for times of day; nil means UTC
}

// View is the content of a page: a Home, Job, Cluster, Worker, BadRecords or Problem.
type View interface {
	// templateAndTitle returns the name of the view's template, and the page's title.
	templateAndTitle() (template, title string)
}

// Filter selects the rows of a list. In a URL, its fields are the parameters q, state and skip.
type Filter struct {
	Search string
	State  string // the short name of a job's or a worker's state
	Skip   int
}

// Home lists the jobs.
type Home struct {
	Filter Filter
	Active *pb.ListJobsResponse // the jobs that have not ended and match Filter.Search
	Ended  *pb.ListJobsResponse // at most JobsPerPage ended jobs that match Filter
	// Partial has the newest jobs with failed items, for a user who looks for failed jobs. Otherwise it is nil.
	Partial      *pb.ListJobsResponse
	WorkerCounts []*pb.WorkerStateCount
}

// Job shows one job or stream.
type Job struct {
	Detail      *pb.JobDetail
	Result      *Result          // nil if there is nothing to say
	Output      []*pb.LogEntry   // the programs' output, oldest first; the page shows the end
	DeadLetters []*pb.DeadLetter // the first bad records; the page shows 20
}

// Result is the start of a job's result. The page shows at most 100 rows, and shortens long values.
type Result struct {
	Columns     []string // empty if the result is lines of text; each row then has one value
	Rows        [][]string
	HasMoreRows bool   // the result has further rows
	Note        string // one sentence, such as why there are no rows
}

// Cluster shows the workers.
type Cluster struct {
	Filter  Filter
	Workers *pb.WorkerList
}

// Worker shows one worker.
type Worker struct{ Detail *pb.WorkerDetail }

// BadRecords shows the errors of the jobs that have dead-lettered records.
type BadRecords struct {
	Filter   Filter
	Jobs     []*pb.JobDetail // at most BadRecordJobsPerPage; only the fields job, errors and changeable are used
	Matching int             // the number of all such jobs
}

// BadRecordJobsPerPage is the number of jobs in one page of BadRecords.
const BadRecordJobsPerPage = 10

// Problem replaces a view that can't be shown.
type Problem struct {
	Title, Text string
	AskForKey   bool // show a form that posts the fields "key" and "entered" to the same address
	Temporary   bool // the problem may pass, so the page keeps trying to load the view
}

func (Home) templateAndTitle() (string, string)       { return "home", "Jobs" }
func (Cluster) templateAndTitle() (string, string)    { return "cluster", "Cluster" }
func (w Worker) templateAndTitle() (string, string)   { return "worker", w.Detail.GetWorker().GetName() }
func (BadRecords) templateAndTitle() (string, string) { return "bad", "Bad records" }
func (p Problem) templateAndTitle() (string, string)  { return "problem", p.Title }
func (j Job) templateAndTitle() (string, string)      { return "job", jobTitle(j.Detail.GetJob()) }
