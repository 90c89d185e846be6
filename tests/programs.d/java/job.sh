# Sourced, not run. The official Java client lists, executes and forwards a port. It needs the machine's Java and Maven.

install_more() {
    echo '<project><modelVersion>4.0.0</modelVersion><groupId>test</groupId><artifactId>client</artifactId><version>1</version>
        <dependencies><dependency><groupId>io.kubernetes</groupId><artifactId>client-java</artifactId><version>26.0.0</version>
        </dependency></dependencies></project>' >pom.xml
    mvn --batch-mode --quiet -DoutputDirectory=jars org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies
}

job() {
    deploy_web
    timeout 300 java --class-path "$prefix/jars/*" Client.java
}
