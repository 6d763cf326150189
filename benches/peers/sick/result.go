package main

import (
	"slices"
	"time"
)

const (
	// A cluster gets this time to react. Service must also stay normal for this time at the end.
	grace = 3 * time.Second
	// A call is slow if it takes longer than this, and longer than twice the healthy p99.
	slowMin = 100 * time.Millisecond
	// A second is disturbed if more than this share of its calls is slow.
	slowShareMax = 0.05
	// An event is late if it arrives this long after the answer to its put.
	eventDelayMax = time.Second
)

type call struct {
	began time.Time
	took  time.Duration
	err   error
	// The revision of a successful put, or 0.
	revision int64
}

// history is what one client has seen.
type history struct {
	calls []call
	// The arrival time of each revision at the watch.
	events       map[int64]time.Time
	hasLostLease bool
}

type span struct {
	start  time.Time
	length time.Duration
}

func (s span) has(made call) bool {
	return !made.began.Before(s.start) && made.began.Sub(s.start) < s.length
}

type result struct {
	Clients, Calls, Failed, LostLeases, SilentWatches int
	// Before the fault, during the fault, and during the fault without the time of grace.
	HealthyP99Ms, P99Ms, LaterP99Ms float64
	// Nil if service does not become normal.
	NormalAfterSeconds *float64
	// The number of failed calls for each error.
	Errors map[string]int
}

// p99 includes the durations of failed calls.
func p99(histories []history, during span) time.Duration {
	var times []time.Duration
	for _, client := range histories {
		for _, made := range client.calls {
			if during.has(made) {
				times = append(times, made.took)
			}
		}
	}
	if len(times) == 0 {
		return 0
	}
	slices.Sort(times)
	return times[len(times)*99/100]
}

// eventDelay is the time for which the watch has lacked the event of a call.
func (h history) eventDelay(made call, now time.Time) time.Duration {
	if made.revision == 0 {
		return 0
	}
	arrival, hasArrived := h.events[made.revision]
	if !hasArrived {
		arrival = now
	}
	return arrival.Sub(made.began) - made.took
}

func judge(histories []history, healthy, sick span, now time.Time) result {
	usual := p99(histories, healthy)
	found := result{
		Clients:      len(histories),
		HealthyP99Ms: usual.Seconds() * 1e3,
		P99Ms:        p99(histories, sick).Seconds() * 1e3,
		LaterP99Ms:   p99(histories, span{sick.start.Add(grace), sick.length - grace}).Seconds() * 1e3,
		Errors:       map[string]int{},
	}
	var lastHarm time.Duration
	seconds := make([]struct {
		calls, slow float64
		lastSlow    time.Duration
	}, sick.length/time.Second+1)
	for _, client := range histories {
		var silence time.Duration
		for _, made := range client.calls {
			if !sick.has(made) {
				continue
			}
			found.Calls++
			if made.err != nil {
				found.Failed++
				found.Errors[made.err.Error()]++
			}
			at := made.began.Sub(sick.start)
			delay := client.eventDelay(made, now)
			silence = max(silence, delay)
			if made.err != nil || delay > eventDelayMax {
				lastHarm = max(lastHarm, at)
			}
			second := &seconds[at/time.Second]
			second.calls++
			if made.took > max(slowMin, 2*usual) {
				second.slow++
				second.lastSlow = max(second.lastSlow, at)
			}
		}
		if silence > patience {
			found.SilentWatches++
		}
		if client.hasLostLease {
			found.LostLeases++
		}
	}
	for _, second := range seconds {
		if second.slow > slowShareMax*second.calls {
			lastHarm = max(lastHarm, second.lastSlow)
		}
	}
	if lastHarm <= sick.length-grace {
		found.NormalAfterSeconds = new(lastHarm.Seconds())
	}
	return found
}
