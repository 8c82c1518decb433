<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>rs.dynamo</groupId>
    <artifactId>dynamo-kv-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>dynamo-kv</artifactId>

  <properties>
    <!-- Generated code needs a runtime that is at least as new as protoc, and grpc-protobuf still gives applications
         3.25. Code that 3.25 generates also runs with 4.x: https://protobuf.dev/support/cross-version-runtime-guarantee/ -->
    <protobuf.version>3.25.9</protobuf.version>
    <opentelemetry.version>1.69.1</opentelemetry.version>
    <junit.version>6.1.3</junit.version>
    <maven.test.skip>true</maven.test.skip>
  </properties>

  <dependencies>
    <dependency>
      <groupId>io.grpc</groupId><artifactId>grpc-netty-shaded</artifactId><version>1.86.0</version>
    </dependency>
    <dependency>
      <groupId>com.google.protobuf</groupId><artifactId>protobuf-java</artifactId><version>${protobuf.version}</version>
    </dependency>
    <!-- Optional: used if the application provides them. -->
    <dependency>
      <groupId>io.opentelemetry</groupId><artifactId>opentelemetry-api</artifactId>
      <version>${opentelemetry.version}</version><scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter-api</artifactId>
      <version>${junit.version}</version><scope>provided</scope>
    </dependency>

    <dependency>
      <groupId>io.opentelemetry</groupId><artifactId>opentelemetry-sdk-testing</artifactId>
      <version>${opentelemetry.version}</version><scope>test</scope>
    </dependency>
    <dependency>
      <groupId>com.google.code.gson</groupId><artifactId>gson</artifactId><version>2.15.0</version>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <!-- The messages move to an internal package, because an application may generate code from the same file. -->
      <plugin>
        <artifactId>maven-antrun-plugin</artifactId><version>3.2.0</version>
        <executions>
          <execution>
            <phase>initialize</phase>
            <goals><goal>run</goal></goals>
            <configuration>
              <target>
                <copy file="${project.basedir}/../../../proto/proto/dynamo/v1/kv.proto" encoding="UTF-8"
                      tofile="${project.build.directory}/proto/rs/dynamo/kv/internal/kv.proto">
                  <filterchain>
                    <replaceregex pattern="^package .*" replace="package rs.dynamo.kv.internal;"/>
                    <replaceregex pattern="^option .*" replace=""/>
                  </filterchain>
                </copy>
              </target>
            </configuration>
          </execution>
        </executions>
      </plugin>
      <plugin>
        <groupId>io.github.ascopes</groupId><artifactId>protobuf-maven-plugin</artifactId><version>5.1.14</version>
        <configuration>
          <protoc>${protobuf.version}</protoc>
          <sourceDirectories><sourceDirectory>${project.build.directory}/proto</sourceDirectory></sourceDirectories>
          <embedSourcesInClassOutputs>false</embedSourcesInClassOutputs>
        </configuration>
        <executions><execution><goals><goal>generate</goal></goals></execution></executions>
      </plugin>
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <configuration>
          <archive><manifestEntries><Automatic-Module-Name>rs.dynamo.kv</Automatic-Module-Name></manifestEntries></archive>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-source-plugin</artifactId><version>3.5.0</version>
        <executions><execution><goals><goal>jar-no-fork</goal></goals></execution></executions>
      </plugin>
      <plugin>
        <groupId>com.diffplug.spotless</groupId><artifactId>spotless-maven-plugin</artifactId><version>3.12.0</version>
        <configuration>
          <lineEndings>UNIX</lineEndings>
          <java><palantirJavaFormat><version>2.103.0</version></palantirJavaFormat></java>
        </configuration>
      </plugin>
    </plugins>
  </build>

  <profiles>
    <!-- Used by ../test, which also fails on warnings. A plain install needs no dynamo-local. -->
    <profile>
      <id>check</id>
      <properties><maven.test.skip>false</maven.test.skip></properties>
      <build>
        <plugins>
          <plugin>
            <artifactId>maven-compiler-plugin</artifactId>
            <configuration><compilerArgs><arg>-Xlint:all</arg></compilerArgs></configuration>
          </plugin>
          <plugin><artifactId>maven-dependency-plugin</artifactId><version>3.11.0</version></plugin>
        </plugins>
      </build>
    </profile>
  </profiles>
</project>
