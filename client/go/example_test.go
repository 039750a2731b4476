package distrilock_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	distrilock "example.invalid/owner/distrilock/client/go"
)

func ExampleClient_Do() {
	client, err := distrilock.New(distrilock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	err = client.Do(context.Background(), "invoice/42", func(ctx context.Context, lock *distrilock.Lock) error {
		// Pass ctx and lock.Token() to whatever writes.
		fmt.Println("holding", lock.Name())
		return nil
	}, distrilock.WithWait(30*time.Second))
	if err != nil {
		log.Print(err)
	}
	// Output: holding invoice/42
}

func ExampleClient_TryAcquire() {
	ctx := context.Background()
	client, err := distrilock.New(distrilock.Config{Name: "billing"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	lock, err := client.TryAcquire(ctx, "report")
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Release(ctx)

	_, err = client.TryAcquire(ctx, "report")
	var details *distrilock.Error
	if errors.Is(err, distrilock.ErrBusy) && errors.As(err, &details) {
		for _, party := range details.BlockedBy {
			fmt.Println("blocked by", party.Client.Name)
		}
	}
	// Output: blocked by billing
}

func ExampleClient_AcquireLease() {
	ctx := context.Background()
	client, err := distrilock.New(distrilock.Config{Prefix: "shop/"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	lease, err := client.AcquireLease(ctx, "export/42", 10*time.Minute)
	if err != nil {
		log.Fatal(err)
	}

	// Another process needs only the name and the key.
	restored, err := client.RestoreLease(ctx, lease.Name(), lease.Key())
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(restored, "has about", restored.Remaining().Round(time.Minute))
	if err := restored.Release(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: lease on export/42 has about 10m0s
}

func ExampleClient_Once() {
	client, err := distrilock.New(distrilock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	yearly := distrilock.JobSchedule{Schedule: "0 3 1 1 *", TimeZone: "Europe/Berlin"}
	closeBooks := func(ctx context.Context, run distrilock.JobContext) error {
		log.Println("closing the books for", run.Due.Year()-1)
		return nil
	}
	var result distrilock.JobResult
	for range 2 {
		if result, err = client.Once(context.Background(), "close-books", yearly, closeBooks); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println("the second call was skipped:", result.Skipped)
	// Output: the second call was skipped: succeeded
}

func ExampleClient_Lead() {
	client, err := distrilock.New(distrilock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx, resign := context.WithCancel(context.Background())
	defer resign()
	err = client.Lead(ctx, "scheduler", func(ctx context.Context, lock *distrilock.Lock) error {
		fmt.Println("leading")
		resign() // A real leader works until ctx ends.
		<-ctx.Done()
		return nil
	}, distrilock.WithReason("http://app1:8080"))
	fmt.Println(err)
	// Output:
	// leading
	// context canceled
}
