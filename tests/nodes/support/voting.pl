# A voting application for the stack tests. The first argument selects the role that a service runs.
use strict;
use warnings;
use IO::Socket::INET;

$| = 1;
# A client may disconnect before it has read the response.
$SIG{PIPE} = "IGNORE";

# Responds to the first line from each client. HTTP headers are read and ignored.
sub serve {
    my ($port, $answer) = @_;
    my $listener = IO::Socket::INET->new(LocalPort => $port, Listen => 16, ReuseAddr => 1) or die "port $port: $!";
    while (my $client = $listener->accept) {
        my $line = <$client> // next;
        if ($line =~ / HTTP/) { while (my $header = <$client>) { last unless $header =~ /\S/ } }
        chomp $line;
        print $client $answer->($line), "\n";
    }
}

# Sends one line to a server. Returns the response, or an empty string if there is none.
sub ask {
    my ($server, $line) = @_;
    my $connection = IO::Socket::INET->new(PeerAddr => $server, Timeout => 5) or return "";
    print $connection "$line\n";
    my $response = <$connection> // "";
    chomp $response;
    return $response;
}

my @waiting;
my %roles = (
    vote => sub {
        serve(80, sub {
            my $choice = $_[0] =~ m{^GET /vote/(\w+) } ? $1 : "";
            my $status = !$choice || ask("cache:6379", "push $choice") eq "ok" ? "200 OK" : "503 Service Unavailable";
            return "HTTP/1.0 $status\r\n\r\nvoted: $choice";
        });
    },
    cache => sub {
        serve(6379, sub {
            return shift @waiting // "" if $_[0] eq "pop";
            push @waiting, substr $_[0], 5;
            return "ok";
        });
    },
    worker => sub {
        while (1) {
            my $choice = ask("cache:6379", "pop");
            select undef, undef, undef, 0.2 while $choice && ask("db:5432", $choice) ne "kept";
            select undef, undef, undef, 0.2 unless $choice;
        }
    },
    db => sub {
        serve(5432, sub {
            open my $votes, ">>", "/data/votes" or return "$!";
            print $votes "$_[0]\n";
            return close $votes ? "kept" : "$!";
        });
    },
);
$roles{$ARGV[0]}->();
