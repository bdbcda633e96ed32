package cli

import (
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/mattn/go-runewidth"
	"github.com/vbauerster/mpb/v8"
	"github.com/vbauerster/mpb/v8/decor"
	"golang.org/x/term"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// barDelay is the time before the progress bar appears, so that short jobs never show one.
const barDelay = 300 * time.Millisecond

// The widths of the progress bar's parts, in characters.
const (
	// barWidth is the normal width of the bar, without the text around it.
	barWidth = 24
	// minBarWidth is the width to which the bar may shrink to make room for the statistics next to
	// it.
	minBarWidth = 12
	// minRoomForBar is the free width that a line needs for the bar to keep minBarWidth. On a narrower line, the
	// statistics may take all the free width.
	minRoomForBar = 40
)

// progressBar shows a job's progress on a terminal. It is also an io.Writer, which prints text above
// the bar.
type progressBar struct {
	to      *os.File
	enabled bool
	// status is what the bar displays. It is atomic so that the drawing goroutine can read it without
	// waiting for mu.
	status atomic.Pointer[barStatus]

	mu     sync.Mutex
	timer  *time.Timer   // makes the bar appear after barDelay; nil before the first update
	bars   *mpb.Progress // nil unless the bar is visible
	bar    *mpb.Bar
	hidden int // the number of hide calls without a matching unhide call
}

// barStatus is the content of the progress bar. It is immutable.
type barStatus struct {
	job        *pb.Job
	activity   *pb.Activity // a step such as an upload, shown instead of the job's progress; may be nil
	since      time.Time    // when the activity started, or else when the job's status was last updated
	cancelling bool
	waiting    string // why the job is waiting; empty if it isn't
}

// newProgressBar returns a progress bar that draws on the given file. The bar stays hidden if the
// caller doesn't want it, or if the file is not a terminal.
func newProgressBar(to *os.File, wanted bool) *progressBar {
	p := &progressBar{to: to, enabled: wanted && term.IsTerminal(int(to.Fd()))}
	p.status.Store(&barStatus{})
	return p
}

func (p *progressBar) setJob(job *pb.Job) {
	p.update(func(s *barStatus) {
		s.job = job
		s.activity = nil
		s.since = time.Now()
		if job.GetStats().GetBatchesRunning() > 0 {
			s.waiting = ""
		}
	})
}

func (p *progressBar) setActivity(activity *pb.Activity) {
	p.update(func(s *barStatus) {
		if activity.GetKind() == pb.ActivityKind_ACTIVITY_KIND_CANCELLING {
			s.cancelling = true
			return
		}
		if activity.GetKind() != s.activity.GetKind() {
			s.since = time.Now()
		}
		s.activity = activity
	})
}

func (p *progressBar) setWaiting(reasons string) {
	p.update(func(s *barStatus) { s.waiting = reasons })
}

// update applies the given change to the bar's status. The first update starts a timer that shows the
// bar after barDelay.
func (p *progressBar) update(change func(*barStatus)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	status := *p.status.Load()
	change(&status)
	p.status.Store(&status)
	if p.enabled && p.timer == nil {
		p.timer = time.AfterFunc(barDelay, p.show)
	}
	p.advance()
}

func (p *progressBar) show() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hidden > 0 || p.bars != nil {
		return
	}
	if inBackground(p.to) {
		p.timer.Reset(barDelay)
		return
	}
	p.bars = mpb.New(mpb.WithOutput(p.to), mpb.WithWidth(barWidth), mpb.WithRefreshRate(100*time.Millisecond))
	p.bar = p.bars.New(0, mpb.BarStyle(),
		mpb.BarRemoveOnComplete(),
		mpb.BarBtmExtender(p.programRows()...),
		mpb.PrependDecorators(decor.Any(func(decor.Statistics) string { return p.status.Load().headline() + " " })),
		mpb.AppendDecorators(decor.Any(func(s decor.Statistics) string { return p.status.Load().figures(s.AvailableWidth, time.Now()) })))
	p.advance()
}

// advance sets the bar to the current progress, if the bar is visible. It adds 1 to the total, because
// the mpb library removes a bar that reaches its total. The bar must stay until p.hide is called.
func (p *progressBar) advance() {
	if p.bar != nil {
		done, total := p.status.Load().position()
		p.bar.SetTotal(total+1, false)
		p.bar.SetCurrent(done)
	}
}

// programRows returns the rows below the bar. Each row shows the latest line of one running program. Unused rows
// take no space.
func (p *progressBar) programRows() (rows []mpb.BarFiller) {
	_, height, _ := term.GetSize(int(p.to.Fd()))
	for i := range min(protocol.MaxPrograms, height*2/3) {
		rows = append(rows, mpb.BarFillerFunc(func(to io.Writer, s decor.Statistics) (err error) {
			if programs := p.status.Load().job.GetStats().GetPrograms(); i < len(programs) {
				_, err = fmt.Fprintln(to, programRow(programs[i], s.AvailableWidth))
			}
			return err
		}))
	}
	return rows
}

// programRow describes a running program in one line that is narrower than the terminal.
func programRow(p *pb.RunningProgram, width int) string {
	text := strings.ReplaceAll(p.GetLine(), "\t", " ")
	if p.GetAwaitedChild() != "" {
		text = "waits for a child (" + p.GetAwaitedChild() + ")"
	}
	if p.GetInput() != "" {
		text = view.Clip(p.GetInput(), max(width/3, 1)) + ": " + text
	}
	return runewidth.Truncate("  "+view.Plain(text), width-1, "…")
}

// hide removes the bar until unhide is called.
func (p *progressBar) hide() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hidden++
	if p.bars != nil {
		p.bar.Abort(true)
		p.bars.Wait()
		p.bars = nil
		p.bar = nil
	}
}

// unhide lets the bar come back after barDelay.
func (p *progressBar) unhide() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hidden--
	if p.timer != nil {
		p.timer.Reset(barDelay)
	}
}

// pipedBytes is how many bytes of a result can be written to a pipe before the bar stops hiding for each write. A
// short result may end up on the terminal, as with `| grep`, where it would collide with the bar. A longer result
// probably goes to a file.
const pipedBytes = 1 << 20

// beside returns a writer for a job's result. If the result may appear on the terminal, the writer hides the bar
// while it writes.
func (p *progressBar) beside(to *os.File) io.Writer {
	switch info, err := to.Stat(); {
	case p == nil || !p.enabled || err != nil:
	case term.IsTerminal(int(to.Fd())):
		return &besideBar{bar: p, to: to, left: math.MaxInt64}
	case info.Mode()&os.ModeNamedPipe != 0:
		return &besideBar{bar: p, to: to, left: pipedBytes}
	}
	return to
}

// besideBar is a writer that hides the bar while a line is incomplete. Otherwise, redrawing the bar would erase
// the partial line.
type besideBar struct {
	bar     *progressBar
	to      *os.File
	left    int64 // after this many more bytes, writes no longer hide the bar
	midLine bool
}

func (b *besideBar) Write(text []byte) (int, error) {
	if b.left <= 0 || len(text) == 0 {
		return b.to.Write(text)
	}
	if !b.midLine {
		b.bar.hide()
	}
	b.left -= int64(len(text))
	b.midLine = b.left > 0 && text[len(text)-1] != '\n'
	if !b.midLine {
		defer b.bar.unhide()
	}
	return b.to.Write(text)
}

// Write prints text above the bar. If the bar is not visible, the text goes straight to the underlying
// file.
func (p *progressBar) Write(text []byte) (int, error) {
	p.mu.Lock()
	bars := p.bars
	p.mu.Unlock()
	if bars != nil {
		if n, err := bars.Write(text); err == nil {
			return n, nil
		}
	}
	return p.to.Write(text)
}

// position returns the amount of finished work and the total amount. During an activity such as an
// upload, both numbers count bytes. Otherwise they measure the job's progress.
func (s *barStatus) position() (done, total int64) {
	if s.activity != nil {
		return min(s.activity.GetBytesDone(), s.activity.GetBytesTotal()), s.activity.GetBytesTotal()
	}
	return s.job.GetStats().GetPositionsDone(), s.job.GetStats().GetPositionsTotal()
}

// headline returns the text to the left of the bar.
func (s *barStatus) headline() string {
	inputs := strings.Replace(view.Plain(strings.Join(s.activity.GetInputs(), ", ")), runner.StdinName, "standard input", 1)
	done, total := s.position()
	switch kind := s.activity.GetKind(); {
	case kind == pb.ActivityKind_ACTIVITY_KIND_READING_PIPES && inputs == "standard input":
		return "reading standard input: " + view.Size(s.activity.GetBytesDone()) + " (if it never ends, add --follow)"
	case kind == pb.ActivityKind_ACTIVITY_KIND_READING_PIPES:
		return "reading " + inputs + ": " + view.Size(s.activity.GetBytesDone())
	case s.cancelling:
		return "cancelling"
	case kind == pb.ActivityKind_ACTIVITY_KIND_UPLOADING || s.job.GetUploading():
		return "uploading"
	case s.job.GetPaused():
		return "paused"
	case s.waiting != "":
		return "waiting"
	case s.job.GetState() == pb.JobState_JOB_STATE_UNSPECIFIED, s.job.GetState() == pb.JobState_JOB_STATE_PLANNING:
		return "planning"
	case s.job.GetState() == pb.JobState_JOB_STATE_COMMITTING:
		return "moving files into place"
	case total == 0:
		return "following"
	}
	return fmt.Sprintf("%3d%%", 100*done/total)
}

// figures returns the statistics to the right of the bar, such as the speed and the time left. It drops
// the least important statistics until the text fits in the available width.
func (s *barStatus) figures(width int, now time.Time) string {
	var parts []string
	switch {
	case s.activity.GetKind() == pb.ActivityKind_ACTIVITY_KIND_UPLOADING:
		parts = s.uploadFigures(now.Sub(s.since))
	case s.activity != nil || s.job == nil:
		return ""
	default:
		parts = s.jobFigures(now.Sub(s.since))
	}
	if width >= minRoomForBar {
		width -= minBarWidth + 2
	}
	for len(parts) > 1 && len(strings.Join(parts, "  ")) > width-1 {
		// Drop the second-to-last part. The last part shows the time, and always stays.
		parts = slices.Delete(parts, len(parts)-2, len(parts)-1)
	}
	text := strings.Join(parts, "  ")
	if s.waiting != "" {
		text = view.Clip(text, max(width-1, view.MinWidth))
	}
	return " " + text
}

// uploadFigures returns two texts about an upload: the bytes sent so far, and the estimated time
// left. Until an estimate is possible, the second text is the elapsed time.
func (s *barStatus) uploadFigures(elapsed time.Duration) []string {
	done, total := s.position()
	sent := view.Size(done) + " of " + view.Size(total)
	if done == 0 || elapsed < time.Second {
		return []string{sent, seconds(elapsed)}
	}
	return []string{sent, seconds(time.Duration(float64(elapsed)*float64(total-done)/float64(done))) + " left"}
}

// jobFigures returns the job's statistics for the progress bar, most important first. They end with the
// remaining or elapsed time. The parameter age is the time since the job's last progress event.
func (s *barStatus) jobFigures(age time.Duration) []string {
	stats := s.job.GetStats()
	if s.waiting != "" {
		return []string{s.waiting}
	}
	if stats.GetStatus() != "" {
		return []string{view.Plain(stats.GetStatus())}
	}
	var parts []string
	items := stats.GetItems()
	if items.GetDone() > 0 || items.GetTotal() > 0 {
		parts = append(parts, view.Items(stats))
	}
	if stats.GetRetries() > 0 {
		parts = append(parts, view.Count(stats.GetRetries(), "retry", "retries"))
	}
	elapsed := max(stats.GetElapsed().AsDuration().Seconds(), 0.001)
	if items.GetDone() > 0 {
		parts = append(parts, view.Speed(float64(items.GetDone())/elapsed, items.GetUnit()))
	}
	if bytes := stats.GetCounters().GetBytesIn(); bytes > 0 && items.GetUnit() != protocol.UnitInvocation {
		parts = append(parts, view.Size(int64(float64(bytes)/elapsed))+"/s")
	}
	if left := stats.GetRemaining(); left != nil {
		return append(parts, seconds(max(left.AsDuration()-age, 0))+" left")
	}
	return append(parts, seconds(stats.GetElapsed().AsDuration()+age))
}

// seconds formats a duration in whole seconds.
func seconds(d time.Duration) string { return d.Round(time.Second).String() }
